"""Performs the functions of `actions.py` in a consumer, and writes each result to a journal."""

import json
from functools import partial

from django.db import transaction

from django_backwave.amqp import on_message
from tests.support.processes import append_line
from tests.worker.leftovers import actions

actions.lower_descriptor_limit()


def perform_and_record(journal, call):
    append_line(journal, json.dumps(actions.perform(*call)))


@on_message("leftovers", using="default")
def perform_in_consumer(message):
    perform = partial(perform_and_record, message.body["journal"], message.body["call"])
    if message.body["after_commit"]:
        transaction.on_commit(perform)
    else:
        perform()
