"""Loaded by a worker: at its end it says which share of its CPU time went into the tally."""

import atexit
import logging
import os
import sys
import time

from django_backwave import job
from django_backwave.worker.tally_writer import TallyWriter

spent, began = [], time.process_time()
if not os.environ["BACKWAVE_TEST_LOG"]:
    logging.disable(logging.INFO)


@job(name="nothing0", aliases=["nothing1"])
def nothing():
    pass


def record_cpu_time(method):
    def call(*args, **options):
        start = time.thread_time()
        result = method(*args, **options)
        spent.append(time.thread_time() - start)
        return result

    return call


@atexit.register
def tell():
    whole = time.process_time() - began
    sys.stderr.write(f"seconds={whole:.2f} share={sum(spent) / whole:.4f}\n")


TallyWriter.count_settled, TallyWriter._write_if_needed = (
    record_cpu_time(TallyWriter.count_settled),
    record_cpu_time(TallyWriter._write_if_needed),
)
