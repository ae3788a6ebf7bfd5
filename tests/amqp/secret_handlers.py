"""A message's handler that quotes a secret in an error or a log line. The body says where."""

import logging
from functools import partial

from django.db import transaction

from django_backwave import GiveUp, Secret
from django_backwave.amqp import on_message
from tests.integration.personal_data.reporting_handlers import refuse, token_for_hook
from tests.integration.personal_data.support import MARKER

QUEUE = "secrets"

#: A line of the log has an error's first 200 characters, with single spaces.
TOKEN = Secret(f"{MARKER}  {'x' * 200}")


@on_message(QUEUE, batch=2)
def fail_where_told(message):
    match place := message.body["place"]:
        case "handler":
            refuse(TOKEN, place)
        case "giving-up":
            raise GiveUp(f"{place} refused {TOKEN.reveal()}")
        case "hook":
            token_for_hook.set(TOKEN)
        case "callback":
            transaction.on_commit(partial(refuse, TOKEN, place))
        case "log":
            try:
                refuse(TOKEN, place)
            except ValueError as error:
                logging.getLogger("shop").exception("no luck: %s", error)
        case "no-secret":
            transaction.on_commit(partial({}.pop, "nothing to hide"))
    logging.getLogger("shop").info("has handled %s", place)
