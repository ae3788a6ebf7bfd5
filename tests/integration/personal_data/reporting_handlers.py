"""Handlers that raise an error with their secret, each in another place. The job's name says where."""

import asyncio
import logging
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial

from django.db import transaction
from django.dispatch import receiver

from django_backwave import Backoff, GiveUp, Secret, Step, StepFailed, job
from django_backwave.signals import job_retrying

token_for_hook = ContextVar("token_for_hook", default=None)

HOUR = Backoff(base=3600, cap=3600)


def run_program(text):
    """Sentry makes a breadcrumb and a span of a program's arguments."""
    subprocess.run([sys.executable, "-ISc", "", text], check=True)


def refuse(token, place):
    text = token.reveal()
    run_program(text)
    raise ValueError(f"{place} refused {text}")


@contextmanager
def fail_at_exit(context):
    try:
        yield
    finally:
        if token := token_for_hook.get():
            refuse(token, context._claimed.name)


@receiver(job_retrying)
def report_retry(error, **_):
    from tests.integration.personal_data.reporting_settings import describe, report

    report("signal", describe(error))


@job(name="handler", max_attempts=1)
def fail_in_handler(token: Secret):
    refuse(token, "handler")


@job(name="retry", backoff=HOUR)
def fail_and_retry(token: Secret):
    refuse(token, "retry")


@job(name="cause", max_attempts=1)
def fail_with_cause(token: Secret):
    try:
        refuse(token, "cause")
    except ValueError as error:
        raise ExceptionGroup("several", [KeyError(), OSError()]) from error


@job(name="coroutine", max_attempts=1)
async def fail_in_coroutine(token: Secret):
    refuse(token, "coroutine")


@job(name="forgotten-task")
async def fail_in_task_that_nobody_awaits(token: Secret):
    async def fail():
        refuse(token, "forgotten-task")

    await asyncio.wait([asyncio.create_task(fail())])


@job(name="loop-callback")
async def fail_in_callback_of_the_loop(token: Secret):
    asyncio.get_running_loop().call_soon(refuse, token, "loop-callback")
    await asyncio.sleep(0)


@job(name="runner", process=True, max_attempts=1)
def fail_in_runner(token: Secret):
    refuse(token, "runner")


@job(name="runner-log", process=True)
def log_error_in_runner(token: Secret):
    try:
        refuse(token, "runner-log")
    except ValueError as error:
        logging.getLogger("shop").exception("no luck: %s", error)


@job(name="step", takes_context=True, steps=[Step("call", max_attempts=1)])
def fail_in_step(context, token: Secret):
    context.step("call", refuse, token, "step")


@job(name="caught-step", takes_context=True, steps=[Step("call", max_attempts=1)])
def catch_failed_step(context, token: Secret):
    with suppress(StepFailed):
        context.step("call", refuse, token, "caught-step")


@job(name="step-callback", takes_context=True, steps=["write"])
def fail_after_commit_of_step(context, token: Secret):
    context.step("write", transaction.on_commit, partial(refuse, token, "step-callback"), atomic=True)


@job(name="hook", max_attempts=1)
def fail_in_hook(token: Secret):
    token_for_hook.set(token)


@job(name="dismissed-hook")
def fail_in_hook_after_giving_up(token: Secret):
    token_for_hook.set(token)
    raise GiveUp("for another reason")


@job(name="callback", atomic=True)
def fail_after_commit(token: Secret):
    transaction.on_commit(partial(refuse, token, "callback"))


@job(name="robust-callback", atomic=True)
def fail_in_robust_callback(token: Secret):
    transaction.on_commit(lambda: refuse(token, "robust-callback"), robust=True)


def quote_error_in_backoff(error, result):
    raise TypeError(f"backoff refused {error.args[0]}")


@job(name="backoff", backoff=quote_error_in_backoff, max_attempts=2)
def fail_in_backoff_function(token: Secret):
    raise KeyError(token.reveal())


@job(name="hang", max_attempts=1, timeout=1)
def hang_after_program(token: Secret):
    run_program(token.reveal())
    threading.Event().wait()


@job(name="no-secret", max_attempts=1)
def fail_without_secret():
    raise LookupError("nothing to hide")
