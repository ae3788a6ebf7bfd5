"""Each way in which a handler hands over a value; tests replace `work`."""

import asyncio

from asgiref.sync import sync_to_async

from django_backwave import job


def work():
    raise NotImplementedError


@job
def plain(*args):
    return work()


@job
async def async_handler():
    return work()


@job(atomic=True)
def atomic():
    return work()


@job(takes_context=True)
def block(context):
    with context.atomic() as done:
        done.output = work()


@job(takes_context=True)
def marked(context):
    with context.once("charge") as once:
        once.result = work()


@job
async def in_threads():
    await sync_to_async(work)()
    await asyncio.to_thread(work)
