"""Handlers with personal data and secrets. Tests get this module from the fixture `jobs`."""

import json
import logging
import os
from contextlib import suppress
from dataclasses import dataclass
from functools import wraps
from urllib.parse import quote_plus

from django_backwave import GiveUp, Limit, Secret, Step, StepFailed, job
from tests.integration.personal_data.support import MARKER

logger = logging.getLogger(__name__)

#: What the handlers have received.
seen = []


@dataclass
class Contact:
    phone: str


@dataclass(frozen=True)
class Login:
    user: str
    password: Secret


@job(types=[Contact])
def record_arguments(*args, **kwargs):
    seen.append(args)


@job
def dead_letter_hook(job_id): ...


@job(on_dead_letter=dead_letter_hook)
def fail(text):
    raise GiveUp(text)


@job(limit=Limit(at_once=1, each="{text}"))
def echo_per_tenant(text):
    return text


@job(
    takes_context=True,
    key="k:{text}",
    sequence="s:{text}",
    steps=["copy", MARKER],
    on_dead_letter=dead_letter_hook,
)
def write_everywhere(context, text):
    context.tag(text, text)
    context.progress(1, 2, text)
    logger.warning("calling %s", text)
    context.step(f"copy:{text}", lambda: text)
    context.receive(MARKER, timeout=600)
    raise GiveUp(text)


def add_header(task):
    return {"person": MARKER}


@job
def connect(account: int, token: Secret):
    seen.append(token.reveal())
    return len(token.reveal())


@job
def log_in(login: Login):
    seen.append(login.password.reveal())


@job(key="{token}")
def keyed_by_secret(token: Secret): ...


@job(sequence="{token}")
def sequenced_by_secret(token: Secret): ...


@job(turns="{token}")
def taking_turns_by_secret(token: Secret): ...


def with_client(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function("client", *args, **kwargs)

    return wrapper


@job
@with_client
def decorated(client, token: Secret):
    seen.append(token.reveal())


@job
@with_client
def decorated_optional(client, token: Secret | None = None):
    seen.append(token.reveal())


def log_and_raise_secret(token):
    text = token.reveal()
    logger.warning("sending %s %r %s", text, text.encode(), json.dumps(text))
    raise GiveUp(f"refused {text!r} at /?token={quote_plus(text)}")


@job
def leak(token: Secret):
    log_and_raise_secret(token)


@job
async def leak_async(token: Secret):
    log_and_raise_secret(token)


@job(process=True)
def leak_in_process(token: Secret):
    log_and_raise_secret(token)


@job(takes_context=True, steps=["make", Step("spill", max_attempts=1)], types=[Login])
def leak_in_step(context, token: Secret):
    login = context.step("make", lambda: Login("ana", token.reveal()))
    with suppress(StepFailed):
        context.step("spill", log_and_raise_secret, login.password)
    log_and_raise_secret(login.password)


@job(takes_context=True, steps=["make", "pause"])
def keep_secret_across_sleep(context):
    token = context.step("make", lambda: Secret(MARKER))
    context.sleep("pause", 60)
    seen.append(token.reveal())


@job(takes_context=True, steps=["make", Step("spill", max_attempts=1)])
def leak_result_of_step(context):
    token = context.step("make", lambda: Secret(MARKER))
    with suppress(StepFailed):
        context.step("spill", log_and_raise_secret, token)
    log_and_raise_secret(token)


@job(takes_context=True, steps=["token"])
async def leak_value_of_event(context):
    log_and_raise_secret(await context.areceive("token", timeout=600))


@job
def refuse(token: Secret):
    raise GiveUp(f"refused {token.reveal()}")


@job
async def refuse_async(token: Secret):
    raise GiveUp(f"refused {token.reveal()}")


@job(process=True)
def refuse_in_fork(token: Secret):
    if (pid := os.fork()) == 0:
        raise GiveUp(f"refused {token.reveal()}")
    os.waitpid(pid, 0)


@job(process=True)
def refuse_in_process(token: Secret):
    raise GiveUp(f"refused {token.reveal()}")
