"""Calls a function of this project, and prints its result as JSON.

python -m tests.stress.clusters.ledger module.function '[arguments]'
"""

import json
import sys

import django
from django.utils.module_loading import import_string

django.setup()
json.dump(import_string(f"{__package__}.{sys.argv[1]}")(*json.loads(sys.argv[2])), sys.stdout)
