"""Performs the functions of `actions.py` in each place where a handler can run.

BACKWAVE_TEST_FAREWELL   a file to which an `atexit` function writes through a thread pool
"""

import asyncio
import os

from django_backwave import job
from tests.worker.leftovers import actions

actions.lower_descriptor_limit()

if "BACKWAVE_TEST_FAREWELL" in os.environ:
    actions.use_pool_at_exit(os.environ["BACKWAVE_TEST_FAREWELL"])


@job(name="leftovers.thread")
def perform_in_thread(action, *args):
    return actions.perform(action, *args)


@job(name="leftovers.async")
async def perform_in_async_slot(action, *args):
    return await asyncio.to_thread(actions.perform, action, *args)


@job(name="leftovers.runner", process=True)
def perform_in_runner(action, *args):
    return actions.perform(action, *args)
