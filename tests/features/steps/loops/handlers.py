"""Loops for real workers. Each credits all accounts, and waits once at each of the accounts in `stops`."""

import os
from functools import partial
from pathlib import Path

from django_backwave import job
from tests.app.models import Account
from tests.features.steps.loops.support import credit
from tests.support.processes import append_line, wait_until

BATCH_SIZE = 4


def _credit_and_wait(context, folder, stops, account):
    credit(account)
    reached = Path(folder) / f"reached {account.pk}"
    if account.pk in stops and not reached.exists():
        append_line(reached, str(os.getpid()))
        resume = Path(folder) / "resume"
        wait_until(lambda: resume.exists() or context.cancel_requested or context._switch.shutting_down)


@job(takes_context=True, steps=["credit"])
def in_thread(context, folder, stops, atomic):
    function = partial(_credit_and_wait, context, folder, stops)
    return context.each("credit", Account.objects, function, batch_size=BATCH_SIZE, atomic=atomic)


@job(takes_context=True, steps=["credit"], process=True)
def in_process(context, folder, stops, atomic):
    return in_thread.func(context, folder, stops, atomic)


@job(takes_context=True, steps=["credit"])
async def in_coroutine(context, folder, stops, atomic):
    function = partial(_credit_and_wait, context, folder, stops)
    return await context.aeach("credit", Account.objects, function, batch_size=BATCH_SIZE, atomic=atomic)
