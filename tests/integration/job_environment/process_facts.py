"""What code can see of its process and its database session, and what its subprocesses inherit. For Linux."""

import decimal
import faulthandler
import gc
import inspect
import locale
import logging
import multiprocessing
import os
import random
import signal
import socket
import subprocess
import sys
import threading
import warnings
import zlib
from contextvars import copy_context

from django.conf import settings
from django.db import DatabaseError, connection, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.test.utils import CaptureQueriesContext
from django.urls import get_script_prefix, get_urlconf
from django.utils import timezone, translation

#: MariaDB's variables that differ between any two sessions.
UNSTEADY = {"pseudo_thread_id", "rand_seed1", "rand_seed2", "timestamp"}

SHELL_COMMANDS = {
    "cpus": "nproc",
    "stdin": "readlink /proc/self/fd/0 | cut -d: -f1",
    "stdout": "stat -Lc %A /proc/$PPID/fd/1 /proc/$PPID/fd/2",
    "umask": "umask",
    "niceness": "nice",
    "limits": "grep -v 'file locks' /proc/self/limits",
    "lock_limit": "grep 'file locks' /proc/self/limits",
    "directory": "pwd",
    "oom_score_adj": "cat /proc/self/oom_score_adj",
}


def collect():
    parts = (child, python, context, logs, database, isolation)
    return {f"{part.__name__}.{name}": str(value) for part in parts for name, value in part()}


def run_shell_command(line):
    return subprocess.check_output(line, shell=True, text=True, close_fds=False).strip("\n\0")  # noqa: S602


def child():
    for name, line in SHELL_COMMANDS.items():
        yield name, " ".join(run_shell_command(line).split())
    if connection.vendor != "mysql":  # mysqlclient leaves its sockets to subprocesses, in a command too
        yield "descriptors", " ".join(run_shell_command("ls /proc/self/fd").split())
    # Not through a shell, which may reset the mask.
    for line in subprocess.check_output(["grep", "^Sig[IB]", "/proc/self/status"], text=True).splitlines():
        name, mask = line.split(":")
        yield name, " ".join(each.name for each in signal.Signals if int(mask, 16) >> each - 1 & 1)
    for entry in run_shell_command("env -0").split("\0"):
        yield f"environment.{entry.partition('=')[0]}", zlib.crc32(entry.encode())  # it may be a secret
    process = multiprocessing.get_context("fork").Process(target=os.getpid)
    process.start()
    process.join()
    yield "exit_code_of_a_fork", process.exitcode


def python():
    for number in signal.valid_signals():
        handler = signal.getsignal(number)
        action = "caught" if callable(handler) else getattr(handler, "name", None)
        yield f"signal.{getattr(number, 'name', number)}", action
    for name in ("stdin", "stdout", "stderr"):
        for attribute in ("name", "encoding", "errors", "line_buffering"):
            yield f"{name}.{attribute}", getattr(getattr(sys, name), attribute)
    for hook in (sys.excepthook, sys.unraisablehook, threading.excepthook, warnings.showwarning):
        yield f"hook.{hook.__module__}.{hook.__name__}", True
    yield "thread.is_main", threading.current_thread() is threading.main_thread()
    yield "thread.new_is_daemon", threading.Thread().daemon
    yield "thread.stack_size", threading.stack_size()
    yield "thread.switch_interval", sys.getswitchinterval()
    yield "process.name", multiprocessing.current_process().name
    yield "process.is_daemon", multiprocessing.current_process().daemon
    yield "process.start_method", multiprocessing.get_start_method()
    yield "recursion.uses_under_100_frames", len(inspect.stack(0)) < 100
    yield "recursion.limit", sys.getrecursionlimit()
    yield "gc.threshold", gc.isenabled() and gc.get_threshold()
    yield "gc.has_frozen", gc.get_freeze_count() > 1000
    yield "faulthandler", faulthandler.is_enabled()
    yield "exception", sys.exception()
    yield "path", sys.path
    yield "flags", sys.flags
    yield "warnings", warnings.filters
    yield "locale", locale.setlocale(locale.LC_ALL)
    yield "socket_timeout", socket.getdefaulttimeout()
    yield "random.as_at_import", random.getstate() == settings.RANDOM_AT_IMPORT


def context():
    yield "rounded", decimal.Decimal("2.665").quantize(decimal.Decimal("0.01"))
    yield "script_prefix", get_script_prefix()
    yield "urlconf", get_urlconf()
    yield "language", translation.get_language()
    yield "time_zone", timezone.get_current_timezone_name()
    for variable, value in copy_context().items():
        if variable.name.startswith("shop_"):
            yield variable.name, value


def logs():
    for name in ("root", "django", "django.db.backends", "shop", "a_library"):
        logger = logging.getLogger(name)
        yield name, (logger.getEffectiveLevel(), logger.disabled, [type(each) for each in logger.handlers])
    yield "last_resort", logging.lastResort.level
    yield "call_handlers", logging.Logger.callHandlers.__module__


def database_variables(where):
    sql = {"postgresql": "SHOW ALL", "mysql": "SHOW VARIABLES"}.get(
        connection.vendor,
        "SELECT 'timeout', * FROM pragma_busy_timeout UNION SELECT 'keys', * FROM pragma_foreign_keys",
    )
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return [(f"{where}.{name}", value) for name, value, *_ in cursor.fetchall() if name not in UNSTEADY]


def database():
    with CaptureQueriesContext(connection) as queries:
        yield from database_variables("outside")
        with transaction.atomic():
            yield from database_variables("inside")
        yield from database_variables("afterwards")
    yield "queries", [each["sql"].split()[0] for each in queries]
    yield "settings", connection.settings_dict | {"PASSWORD": ""}
    for wrapper in connection.execute_wrappers:
        yield f"wrapper.{wrapper.__module__.rpartition('.')[2]}", True
    for name in vars(connections["default"]):
        if inspect.isfunction(getattr(BaseDatabaseWrapper, name, None)):
            yield f"replaced_method.{name}", True
    if connection.vendor != "sqlite":
        yield from socket_options(getattr(connection.connection, "_sock", connection.connection))


def socket_options(driver):
    with socket.socket(fileno=os.dup(driver.fileno())) as end:
        yield "socket.is_blocking", os.get_blocking(end.fileno())
        yield "socket.SO_KEEPALIVE", end.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        names = ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT", "TCP_USER_TIMEOUT", "TCP_NODELAY")
        for name in names if end.family != socket.AF_UNIX else ():
            yield f"socket.{name}", end.getsockopt(socket.IPPROTO_TCP, getattr(socket, name))


def isolation():
    if connection.vendor == "postgresql" and not connection.in_atomic_block:
        yield "by_statement", isolation_level_after("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        connection.connection.isolation_level = 3  # as OPTIONS["isolation_level"] does
        yield "by_driver", isolation_level_after("SELECT 1")
        connection.close()


def isolation_level_after(statement):
    try:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(statement)
            cursor.execute("SHOW transaction_isolation")
            return cursor.fetchone()[0]
    except DatabaseError as error:
        return repr(error)
