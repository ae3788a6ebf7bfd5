"""Sets the constants of `worker(overrides=...)` in the worker's process.

The worker imports this with its handlers, because most of the package can't be imported from the settings.
"""

import json
import os
from unittest import mock

for path, value in json.loads(os.environ["BACKWAVE_TEST_OVERRIDES"]).items():
    mock.patch(path, value).start()  # unlike an assignment, this fails if the constant does not exist
