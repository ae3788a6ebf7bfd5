"""A project that starts Sentry in its settings, so that a supervisor has it too."""

import json
import sys

import sentry_sdk

from tests.worker.settings import *  # noqa: F403


class Lines(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            sys.stderr.write(f"event {json.dumps(event)}\n")


sentry_sdk.init(transport=Lines(), traces_sample_rate=1.0)
