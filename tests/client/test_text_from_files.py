"""Text from real files never fails a job as a caption, and is never changed as a result."""

import pytest

from django_backwave import GiveUp, JobState, Retry, job
from django_backwave.models import Job
from django_backwave.testing import run_jobs

# Keep the errors' lone surrogates out of the log that pytest captures and reports.
pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("without_logging"),
    pytest.mark.repeat_on("postgres", "mysql"),
]

TEXTS = {
    "long": "💥" * 50_000,
    "longest whole": "x" * 200,
    "latin-1 name": b"caf\xe9.pdf".decode(errors="surrogateescape"),
    "padded": "tea\0\0",
    "lines": "\ufeffa\r\n100%s {b}",
}


@job(takes_context=True)
def report_text(context, kind):
    context.progress(1, 2, TEXTS[kind])


@job(discard_on=LookupError)
def raise_text(kind, error):
    text = f"bad {TEXTS[kind]}"
    raise {"retry": Retry(60, text), "give up": GiveUp(text), "discard": LookupError(text)}[error]


@job
def return_text(kind):
    return TEXTS[kind]


@pytest.mark.parametrize(
    ("kind", "stored"),
    [
        ("long", "💥" * 199 + "…"),
        ("longest whole", TEXTS["longest whole"]),
        ("latin-1 name", "caf?.pdf"),
        ("padded", "tea\ufffd\ufffd"),
        ("lines", TEXTS["lines"]),
    ],
    ids=list(TEXTS),
)
def test_a_progress_message_is_cut_and_cleaned(kind, stored):
    report_text.enqueue(kind)

    [run] = run_jobs()

    assert run.result.progress.message == stored


@pytest.mark.parametrize("kind", TEXTS)
@pytest.mark.parametrize(
    ("error", "state"),
    [("retry", JobState.READY), ("give up", JobState.DEAD_LETTERED), ("discard", JobState.CANCELLED)],
)
def test_an_errors_text_does_not_change_its_outcome(kind, error, state):
    raise_text.enqueue(kind, error)

    run_jobs(raise_errors=False)

    assert Job.objects.get(cause__contains=": bad ").job_state is state


@pytest.mark.parametrize("kind", ["latin-1 name", "padded"])
def test_an_output_with_a_surrogate_or_nul_is_stored_unchanged(kind):
    return_text.enqueue(kind)

    run_jobs(raise_errors=False)

    assert Job.objects.values_list("state", "output").get() == (JobState.SUCCEEDED, TEXTS[kind])
