"""The handlers."""

import asyncio
import faulthandler
import logging
import os
import re
import subprocess
import sys
import time

from django.conf import settings

from django_backwave import Backoff, job
from django_backwave.amqp import on_message
from shop.models import Entry
from shop.notes import block_until_released, write_note

logger = logging.getLogger(__name__)

VERSION = 1

QUEUE = "backwave-tests-orders"

#: No code page of Windows has all of these letters.
PLACES = "Łódź 東京"


@job(atomic=True)
def book(what):
    Entry.objects.create(what=what)


@job
async def book_async(what):
    await Entry.objects.acreate(what=what)


@job(process=True, atomic=True)
def book_in_runner(what):
    Entry.objects.create(what=what)
    return {"prefix": sys.prefix, "filling": "x" * 60_000}


@job
def wait_for_release(name):
    block_until_released(name)
    return VERSION


@job
async def wait_for_release_async(name):
    await asyncio.to_thread(block_until_released, name)
    return VERSION


@job(process=True)
def wait_for_release_in_runner(name):
    block_until_released(name)
    return VERSION


@job(takes_context=True, backoff=Backoff(base=1, cap=1))
def book_at_second_attempt(context):
    if context.attempt == 1:
        block_until_released("first")
    write_note("second", os.getpid())
    with context.atomic():
        Entry.objects.create(what="second")


@job(max_attempts=1)
def fail():
    logger.info("On the way to %s", PLACES)
    raise ValueError(PLACES)


@job(process=True, max_attempts=1)
def fail_in_runner():
    logger.info("On the way to %s", PLACES)
    raise ValueError(PLACES)


def start_program(megabytes=0):
    code = f"import time; held = b'x' * {megabytes} * 2**20; time.sleep(600)"
    write_note("program", subprocess.Popen([sys.executable, "-IS", "-c", code]).pid)


def keep_the_interpreter_lock():
    re.match(r"(a+)+$", "a" * 60 + "b")


@job(process=True, timeout=5, max_attempts=1)
def hang():
    start_program()
    time.sleep(600)


@job(process=True, timeout=2, max_attempts=1)
def spin():
    keep_the_interpreter_lock()


@job(process=True, max_attempts=1)
def spin_beside_a_program():
    start_program()
    write_note("runner", os.getpid())
    keep_the_interpreter_lock()


@job(process=True, max_attempts=1)
def crash():
    start_program()
    faulthandler._read_null()


@job(process=True, max_attempts=1)
def fail_beside_a_program():
    start_program()
    block_until_released("runner")
    raise ValueError


@job(process=True, max_memory=300, max_attempts=1)
def exceed_max_memory():
    held = b"x" * 350 * 2**20
    time.sleep(600)
    return len(held)


@job(process=True, max_memory=300, count_programs=True, max_attempts=1)
def exceed_max_memory_in_a_program():
    start_program(megabytes=350)
    time.sleep(600)


if "RABBITMQ" in getattr(settings, "BACKWAVE", {}):

    @on_message(QUEUE)
    def book_message(message):
        Entry.objects.create(what=message.body["what"])
