"""The settings and the Celery app of the measurement. The environment names the broker and the database."""

import itertools
import os
import time

from celery import Celery

SECRET_KEY, USE_TZ = "benchmark", True
INSTALLED_APPS = ["django_backwave"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}}
BACKWAVE = {"CELERY_APP": __name__} if os.environ["CELERY_BROKER_URL"] == "backwave://" else {}

app = Celery("benchmark")
app.conf.update(task_default_queue="backwave_benchmark", task_ignore_result=True)
_ran = itertools.count(1)


@app.task(name="nothing")
def nothing() -> None:
    """Note the time of each hundredth task of a process."""
    if next(_ran) % 100 == 0:
        with open(os.environ["BENCHMARK_TIMES"], "a") as file:
            print(time.monotonic(), file=file)
