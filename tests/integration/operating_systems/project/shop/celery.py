"""Celery's tasks, with both of its time limits."""

import os
import time

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from shop.notes import write_note

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task
def add(a, b):
    write_note("sum", a + b)


@app.task(soft_time_limit=2)
def exceed_soft_limit():
    try:
        time.sleep(600)
    except SoftTimeLimitExceeded:
        write_note("soft", "interrupted")


@app.task(time_limit=3)
def exceed_hard_limit():
    write_note("hard", os.getpid())
    time.sleep(600)
