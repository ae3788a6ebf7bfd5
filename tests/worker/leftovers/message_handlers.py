"""Performs the functions of `actions.py` in a consumer, and writes each result to a journal."""

import json

from django_backwave.amqp import on_message
from tests.support.processes import append_line
from tests.worker.leftovers import actions

actions.lower_descriptor_limit()


@on_message("leftovers", using="default")
def perform_in_consumer(message):
    append_line(message.body["journal"], json.dumps(actions.perform(*message.body["call"])))
