"""Handlers that log."""

import asyncio
import logging
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from asgiref.sync import sync_to_async

from django_backwave import GiveUp, StepFailed, job
from tests.app.models import Entry
from tests.features.logs.trackers import start_trackers

logger = logging.getLogger(__name__)
library = logging.getLogger("some_library")


def _wait_for_file(file):
    while not Path(file).exists():
        time.sleep(0.02)


@job
def says(text, fails=False):
    logger.debug("debug %s", text)
    logger.info("info %s", text)
    library.info("token of %s", text)
    library.warning("library %s", text)
    if fails:
        raise ValueError("failed on purpose")


@job
def silent():
    pass


@job
def uses_the_root_logger(text):
    logging.warning("root %s", text)
    logger.info("own %s", text, extra={"job_id": 5})
    with ThreadPoolExecutor() as pool:
        pool.submit(logger.info, "pooled %s", text)


@job
async def says_on_the_loop(text):
    logger.info("loop %s", text)
    await asyncio.sleep(0.05)
    await sync_to_async(logger.info)("thread %s", text)


@job(atomic=True)
def rolls_back():
    Entry.objects.create()
    logger.info("before the rollback")
    raise ValueError("failed on purpose")


@job(takes_context=True, steps=["first", "second"])
def with_steps(context):
    context.step("first", logger.info, "step one")
    if context.attempt == 1:
        raise ValueError("failed on purpose")
    context.step("second", logger.info, "step two")


@job(takes_context=True, max_attempts=1, steps=["ship", "refund"])
def refunds_after_failed_step(context):
    try:
        return context.step("ship", says.func, "shipping", fails=True)
    except StepFailed:
        return context.step("refund", lambda: "refunded")


def _refund_and_give_up(context):
    raise GiveUp(refunds_after_failed_step.func(context))


@job(takes_context=True, max_attempts=1, steps=["ship", "refund"])
def gives_up_after_failed_step(context):
    _refund_and_give_up(context)


@job(takes_context=True, max_attempts=1, steps=["ship", "refund"], process=True)
def gives_up_after_failed_step_in_a_runner(context):
    _refund_and_give_up(context)


@job
def waits(file):
    logger.info("before the wait")
    _wait_for_file(file)
    logger.info("after the wait")


@job(process=True)
def says_apart(text):
    logger.info("apart %s", text)


@job(process=True)
def dies_apart():
    logger.info("%s last words", "ä" * 3_000)
    os.kill(os.getpid(), signal.SIGKILL)


@job(process=True)
def hangs_apart():
    logger.info("before the hang")
    threading.Event().wait()


@job(process=True)
def floods_apart(lines):
    for number in range(lines):
        logger.info("line %s", number)


@job
def tracked(file):
    if os.environ["BACKWAVE_TEST_TRACKERS"] == "last":
        start_trackers(file)
    logger.error("for all three")
