"""Handlers that note each run in a journal, and then end with the text that they are given as code points."""

from django_backwave import GiveUp, StepFailed, job
from tests.support.processes import append_line


def note_run_and_build_text(journal, label, code_points):
    append_line(journal, label)
    return "".join(map(chr, code_points))


@job(takes_context=True)
def return_text(context, journal, code_points):
    return {"text": note_run_and_build_text(journal, "return_text", code_points)}


@job(atomic=True)
def return_text_atomically(journal, code_points):
    return {"text": note_run_and_build_text(journal, "return_text_atomically", code_points)}


@job(takes_context=True)
def return_text_from_atomic_block(context, journal, code_points):
    with context.atomic() as done:
        done.output = {"text": note_run_and_build_text(journal, "return_text_from_atomic_block", code_points)}


@job(takes_context=True, steps=["send"])
def return_text_from_step(context, journal, code_points):
    text = context.step("send", note_run_and_build_text, journal, "return_text_from_step", code_points)
    return {"text": text}


@job(takes_context=True, steps=["send"])
def return_text_from_atomic_step(context, journal, code_points):
    label = "return_text_from_atomic_step"
    return {"text": context.step("send", note_run_and_build_text, journal, label, code_points, atomic=True)}


@job(takes_context=True)
def return_text_from_once(context, journal, code_points):
    with context.once("send") as once:
        once.result = note_run_and_build_text(journal, "return_text_from_once", code_points)
    return {"text": once.result}


@job(takes_context=True)
def tag_and_return_emoji(context, journal, code_points):
    context.tag("label", note_run_and_build_text(journal, "tag_and_return_emoji", code_points))
    return "🎉"


@job(takes_context=True, atomic=True)
def tag_and_return_emoji_atomically(context, journal, code_points):
    return tag_and_return_emoji.func(context, journal, code_points)


class ZahlungUngültig(Exception):
    pass


@job(takes_context=True, give_up_on=ZahlungUngültig)
def tag_twice_and_fail_with_emoji(context):
    context.tag("customer", "Müller")
    context.tag("mood", "🎉")
    raise ZahlungUngültig("🎉")


@job
def give_up_with_text(journal, code_points):
    raise GiveUp(note_run_and_build_text(journal, "give_up_with_text", code_points))


@job(takes_context=True, steps=["send"])
def catch_step_that_gives_up_with_text(context, journal, code_points):
    def send():
        raise GiveUp(note_run_and_build_text(journal, "catch_step_that_gives_up_with_text", code_points))

    try:
        context.step("send", send)
    except StepFailed:
        return "caught"
    return "not raised"


@job
def return_long_text(journal, length):
    append_line(journal, "return_long_text")
    return '"' * length


@job(takes_context=True)
def record_long_text_once(context, journal, length):
    with context.once("send") as once:
        append_line(journal, "record_long_text_once")
        once.result = '"' * length
