"""Loaded by a worker: jobs that end in every way, and tag themselves with their trace."""

import asyncio
import os
import signal
import threading
import time

import sentry_sdk

from django_backwave import GiveUp, job


def _set_trace_id_tag():
    sentry_sdk.set_tag("own", sentry_sdk.get_traceparent()[:32])


@job(name="sync", takes_context=True, give_up_on=(LookupError,))
def sync(context, how, secret):
    _set_trace_id_tag()
    while how == "obeys":
        context.raise_if_stopped()
        time.sleep(0.02)
    if how == "hangs":
        threading.Event().wait()
    if how == "dies":
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "returns":
        return [secret, object()]
    raise {"raises": ValueError(), "gives up": GiveUp("no"), "is final": KeyError()}[how]


@job(name="apart", process=True)
def apart(how, secret):
    _set_trace_id_tag()
    if how == "dies":
        os._exit(3)
    raise ValueError


@job(name="backoff", backoff=lambda error, result: None)
def backoff(how, secret):
    _set_trace_id_tag()
    raise ValueError


@job(name="atomic", atomic=True)
def atomic(how, secret):
    _set_trace_id_tag()
    raise ValueError


@job(name="async")
async def async_handler(how, secret):
    _set_trace_id_tag()
    if how == "obeys":
        await asyncio.Event().wait()
    raise ValueError
