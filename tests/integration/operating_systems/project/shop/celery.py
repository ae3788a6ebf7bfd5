"""Celery's tasks, with both of its time limits."""

import os
import time

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from shop.notes import note

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task
def add(a, b):
    note("sum", a + b)


@app.task(soft_time_limit=2)
def soft():
    try:
        time.sleep(600)
    except SoftTimeLimitExceeded:
        note("soft", "interrupted")


@app.task(time_limit=3)
def hard():
    note("hard", os.getpid())
    time.sleep(600)
