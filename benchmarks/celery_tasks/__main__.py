"""Measures `delay()` and a drain of Celery's empty tasks, on backwave:// and on the brokers that are named.

    PGHOST=127.0.0.1 PGUSER=postgres PGDATABASE=scratch python -m benchmarks.celery_tasks redis:// amqp://

Each worker has its default pool. The database must exist, and may be filled.
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

PROJECT = "benchmarks.celery_tasks.project"
TASKS, ROUNDS, PATIENCE = 4000, 3, 300

SEND = f"""
import time, django
django.setup()
from django.db import transaction
from {PROJECT} import nothing
with transaction.atomic():
    nothing.delay()
    began = time.process_time()
    for _ in range({TASKS}):
        nothing.delay()
    print((time.process_time() - began) / {TASKS} * 1000)
"""


def measure(broker: str) -> tuple[float, float]:
    """Return the milliseconds of processor time for a `delay()`, and the tasks drained each second."""
    with tempfile.NamedTemporaryFile() as file:
        given = {"CELERY_BROKER_URL": broker, "BENCHMARK_TIMES": file.name, "C_FORCE_ROOT": "1"}
        environment = {**os.environ, **given, "DJANGO_SETTINGS_MODULE": PROJECT}
        django, celery = [sys.executable, "-m", "django"], [sys.executable, "-m", "celery", "-A", PROJECT]
        subprocess.run([*django, "migrate", "-v0"], env=environment, check=True)
        sent = float(subprocess.check_output([sys.executable, "-c", SEND], env=environment))
        ours = broker == "backwave://"
        command = [*django, "backwave_worker", "-v0"] if ours else [*celery, "worker", "--without-mingle"]
        worker = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)
        end = time.monotonic() + PATIENCE
        try:
            while len(times := Path(file.name).read_text().split()) < TASKS // 100 - (os.cpu_count() or 1):
                if time.monotonic() > end or worker.poll() is not None:
                    raise SystemExit(f"The worker on {broker} has not drained its tasks.")
                time.sleep(0.2)
            time.sleep(1)  # for the last tasks, which no line tells of
        finally:
            worker.terminate()
            worker.wait()
    steady = sorted(map(float, times))[4:]  # without the start of the processes
    return sent, 100 * (len(steady) - 1) / (steady[-1] - steady[0])


def main(brokers: list[str]) -> None:
    """Print the medians of interleaved rounds."""
    rounds = [[measure(broker) for broker in brokers] for _ in range(ROUNDS)]
    for broker, results in zip(brokers, zip(*rounds, strict=True), strict=True):
        sent, rates = zip(*results, strict=True)
        name = broker.partition(":")[0]
        print(f"{name:10} delay() {median(sent):.2f} ms of processor time, {median(rates):.0f} tasks/s")


if __name__ == "__main__":
    main(["backwave://", *sys.argv[1:]])
