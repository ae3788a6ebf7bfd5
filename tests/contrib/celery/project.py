"""A Celery app as projects write it. Results and the journal are files in BACKWAVE_TEST_CELERY_FOLDER."""

import asyncio
import gc
import io
import logging
import os
import re
import signal
import socket
import subprocess
import sys
import time
from contextlib import nullcontext, suppress
from pathlib import Path

from celery import Celery, Task, signals
from celery.exceptions import Ignore, Reject, Retry, SoftTimeLimitExceeded
from celery.schedules import crontab
from celery.utils.log import current_process_index, get_task_logger
from celery.worker.request import Request
from django.apps import apps
from django.db import connection, transaction
from kombu import Exchange, Queue

from django_backwave import Limit, Snooze
from tests.support.processes import WAITING_SHELL_SCRIPT, append_line, read_journal, wait_until

FOLDER = Path(os.environ["BACKWAVE_TEST_CELERY_FOLDER"])
JOURNAL = FOLDER / "journal"

app = Celery("project", broker="backwave://", backend=f"file://{FOLDER}")
app.conf.task_annotations = {"fair": {"backwave": {"turns": "t{tenant}"}}}
app.conf.task_queues = [
    Queue("celery"),
    Queue("news", Exchange("feeds", type="topic"), "news.#"),
    Queue("archive", Exchange("feeds", type="topic"), "#"),
]
app.conf.CELERY_DB_REUSE_MAX = os.environ.get("BACKWAVE_TEST_REUSE_MAX")
app.conf.beat_schedule = {
    "often": {"task": "note", "schedule": 1, "args": ["beat"]},
    "nightly": {"task": "note", "schedule": crontab(0, 3, "mon-fri"), "options": {"queue": "news"}},
}


@app.task(name="note")
def note(*words):
    append_line(JOURNAL, " ".join(map(str, words)))
    return words[-1]


@app.task(name="add")
def add(x, y):
    return x + y


@app.task(name="index")
def index(label, together):
    get_task_logger(__name__).warning("logged by %s", current_process_index())
    append_line(JOURNAL, label)
    wait_until(lambda: read_journal(JOURNAL).count(label) >= together)
    return current_process_index()


@app.task(name="total")
def total(numbers):
    return sum(numbers)


@app.task(name="spell")
def spell(value):
    return repr(value)[:200]


@app.task(name="alive")
def alive():
    kinds = ("ChildExecution", "Request")
    return sorted(name for each in gc.get_objects() if (name := type(each).__name__) in kinds)


@app.task(name="fail")
def fail(*_):
    raise KeyError("no such order")


@app.task(name="expected", throws=(KeyError,))
def expected():
    raise KeyError("no such order")


class Unprepared(Task):
    def before_start(self, *_):
        raise LookupError("no such tenant")


@app.task(name="unprepared", base=Unprepared)
def unprepared(): ...


@app.task(name="unstorable")
def unstorable():
    return object()


@app.task(name="errback")
def errback(request, error, traceback):
    note("errback", type(error).__name__)


@app.task(name="raises_back")
def raises_back(request, error, traceback):
    raise LookupError("no such channel")


@app.task(name="flaky", bind=True, max_retries=20)
def flaky(self, times, **options):
    if self.request.retries < times:
        with transaction.atomic():
            raise self.retry(**{"countdown": 1} | options)
    return [self.request.retries, self.request.get("colour")]


@app.task(name="unreachable", bind=True)
def unreachable(self, passes_it):
    try:
        raise ConnectionError("[s3cret] is away")
    except ConnectionError as error:
        raise self.retry(exc=error if passes_it else None, countdown=3000) from None


@app.task(name="moves", bind=True)
def moves(self, *retries):
    """Send each of some retries, and tell how the task was delivered."""
    for options in () if self.request.retries else retries:
        self.retry(throw=False, **options)
    note(self.request.retries, *map(self.request.delivery_info.get, ("exchange", "routing_key")))


@app.task(name="retries_and_fails", bind=True)
def retries_and_fails(self):
    self.retry(throw=False, countdown=1)
    raise KeyError("no such order")


class Heard(Request):
    def on_failure(self, exc_info, send_failed_event=True, return_ok=False):
        note("on_failure", exc_info.type.__name__)
        super().on_failure(exc_info, send_failed_event, return_ok)

    def on_success(self, *_):
        note("on_success")


@app.task(name="heard", Request=Heard)
def heard(divisor):
    return 1 / divisor


class Wrapped(Task):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


@app.task(name="wrapped", bind=True, base=Wrapped)
def wrapped(self):
    if not self.request.retries:
        raise self.retry(countdown=1)
    return self.request.id


@app.task(name="replaced", bind=True)
def replaced(self):
    with transaction.atomic():
        return self.replace(add.s(1, 2) | add.s(4))


class Exit(SystemExit): ...


@app.task(name="raises")
def raises(what):
    note("start")
    errors = {"ignore": Ignore(), "reject": Reject("no"), "snooze": Snooze(5), "memory": MemoryError()}
    errors |= {"requeue": Reject("no", requeue=True), "bare retry": Retry()}
    raise (errors | {"exit": SystemExit(1), "exit 0": SystemExit(0), "own exit": Exit(1)})[what]


@app.task(name="rejects", bind=True, acks_late=True)
def rejects(self):
    if not self.request.delivery_info["redelivered"]:
        raise Reject("later", requeue=True)
    return self.request.retries


@app.task(name="raises_late", acks_late=True)
def raises_late(what):
    return raises(what) if what else note("start")


@app.task(name="books", backwave={"atomic": True})
def books(name, then=None):
    apps.get_model("auth.Group").objects.create(name=name)
    if then:
        raise {"fail": ValueError(name), "ignore": Ignore()}[then]
    return name


@app.task(name="books_and_confirms", backwave={"atomic": True})
def books_and_confirms(name):
    transaction.on_commit(lambda: note.delay("confirmed"))
    return books(name)


@app.task(name="keyed", backwave={"key": "receipt:{order_id}"})
def keyed(order_id):
    return order_id


@app.task(name="limited", rate_limit="1/m", backwave={"limit": Limit(at_once=1, each="t{tenant}")})
def limited(tenant):
    return tenant


@app.task(name="keyed_flaky", bind=True, backwave={"key": "flaky"})
def keyed_flaky(self):
    if not self.request.retries:
        raise self.retry(countdown=1, queue="mail")
    return "retried"


@app.task(name="digest", backwave={"key": "digest", "unique_for": "pending"})
def digest(): ...


# Its options come from task_annotations.
@app.task(name="fair")
def fair(tenant):
    note(tenant)


@app.task(name="alarm", backwave={"detached": True})
def alarm(): ...


def _die_once(name):
    note(name)
    if read_journal(JOURNAL).count(name) == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return name


dies = app.task(name="dies")(_die_once)
dies_late = app.task(name="dies_late", acks_late=True)(_die_once)
dies_retried = app.task(name="dies_retried", retry_on_worker_lost=True, default_retry_delay=0)(_die_once)


@app.task(name="dies_atomic", backwave={"atomic": True})
def dies_atomic(name):
    return _die_once(books(name))


class DiesAfterSending(Task):
    def on_success(self, name, *_):  # the tracer has sent the next step by now
        _die_once(name)


@app.task(name="sends", base=DiesAfterSending)
def sends(name):
    return name


@app.task(name="sends_late", base=DiesAfterSending, acks_late=True)
def sends_late(name):
    return name


_kept = []


@app.task(name="grows")
def grows(megabytes):
    _kept.append(b"x" * megabytes * 2**20)
    return os.getpid()


@app.task(name="sleeps")
def sleeps(name):
    note(name)
    try:
        time.sleep(300)
    except SoftTimeLimitExceeded:
        return "interrupted"


@app.task(name="sleeps_with_own_handler")
def sleeps_with_own_handler(number):
    signal.signal(number, lambda *_: None)
    return sleeps.run("own handler")


@app.task(name="handles_a_signal_on_a_loop")
def handles_a_signal_on_a_loop():
    async def add_handler():
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, print)

    wakeup_descriptor = signal.set_wakeup_fd(-1)  # trio warns unless it is free
    asyncio.run(add_handler())
    return wakeup_descriptor


@app.task(name="reads_a_silent_socket")
def reads_a_silent_socket():
    near, _far = socket.socketpair()
    near.settimeout(600)
    note("reads")
    near.recv(1)


@app.task(name="cleans_up")
def cleans_up():
    try:
        time.sleep(300)
    except BaseException:
        note("cleaned up")
    return "taken for done"


@app.task(name="asks")
def asks(sql):
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {sql}")


@app.task(name="queries")
def queries(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


@app.task(name="lingers", bind=True)
def lingers(self, *, locks=False, sends=False, then=None):
    """Wait for a file with the task's id, if `locks` in a transaction that has written."""
    with transaction.atomic() if locks else nullcontext():
        if locks:
            books.run("locked")
        if sends:
            add.delay(1, 2)
        note(self.request.id)
        wait_until((FOLDER / self.request.id).exists)
    return then and queries(then)


@app.task(name="matches")
def matches():
    try:
        return bool(re.match(r"(a+)+$", "a" * 60 + "b"))  # keeps the interpreter lock for ever
    except SoftTimeLimitExceeded:
        return "interrupted"


@app.task(name="gated", bind=True)
def gated(self):
    note("gated")
    while not (FOLDER / self.request.id).exists():
        time.sleep(0.02)
    raise self.retry(countdown=1)


@app.task(name="held")
def held(name):
    note(name)
    wait_until((FOLDER / name).exists, deadline=600)
    return note(f"{name} ended")


@app.task(name="converts", acks_late=True)
def converts(folder):
    subprocess.run(["sh", "-c", WAITING_SHELL_SCRIPT], cwd=folder, check=True)
    return "converted"


@app.task(name="pid")
def pid():
    signal.signal(signal.SIGALRM, signal.SIG_DFL)  # only the main thread may
    return os.getpid()


@app.task(name="alarmed")
def alarmed():
    """Interrupt itself, and leave a timer and a handler behind."""
    found = signal.getitimer(signal.ITIMER_REAL)[0], signal.getsignal(signal.SIGTERM) is signal.SIG_IGN
    signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
    with suppress(ZeroDivisionError):
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        time.sleep(600)
    signal.alarm(600)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    return [os.getpid(), *found]


def _print_signal(signal, sender, **details):
    # Celery's Django fixup would connect to task_prerun, to close the connections.
    words = signal.name, os.getpid(), sender, details.get("sig", ""), len(signals.task_prerun.receivers)
    os.write(2, f"signal {' '.join(map(str, words))}.\n".encode())


def _on_worker_setup(instance, **_):
    instance.app.amqp.queues.select_add("direct")
    logging.getLogger("celery.redirected").addHandler(logging.FileHandler(FOLDER / "printed"))


def _on_worker_ready(sender, **_):
    note("ready", sender.concurrency, *(each.name for each in sender.task_consumer.queues))


if "BACKWAVE_TEST_SIGNALS" in os.environ:
    for _name in os.environ["BACKWAVE_TEST_SIGNALS"].split():
        getattr(signals, _name).connect(_print_signal)
    signals.celeryd_after_setup.connect(_on_worker_setup)
    signals.worker_ready.connect(_on_worker_ready)


@signals.worker_process_init.connect
def _started(**_):
    note("init", os.getpid())


@signals.worker_process_shutdown.connect
def _ended(pid, **_):
    print(f"process_shutdown {pid}", file=sys.stderr)  # noqa: T201


@app.task(name="prints")
def prints():
    assert isinstance(sys.stdout, io.TextIOWrapper)  # as code does before it calls reconfigure()
    print("100% printed")  # noqa: T201
    sys.stderr.writelines(["complained\n"])
    sys.stdout.buffer.write(b"as bytes\n")
    subprocess.run(["echo", "by a subprocess"], stdout=sys.stdout, check=True)


@app.task(name="logs")
def logs():
    get_task_logger(__name__).info("quiet words")
    get_task_logger(__name__).warning("loud words")
