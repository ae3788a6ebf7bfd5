"""What the handlers of these tests do to their process, wherever they run."""

import asyncio
import atexit
import gc
import multiprocessing.util
import os
import resource
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import redirect_stdout, suppress
from functools import partial
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection

from tests.support.processes import append_line, wait_until

DESCRIPTOR_LIMIT = 256

kept = []


def perform(action, *args):
    return globals()[action](*args)


def lower_descriptor_limit(limit=DESCRIPTOR_LIMIT):
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


def report_process_id():
    return os.getpid()


def fail():
    raise ValueError("no such account")


def pause(seconds):
    time.sleep(seconds)
    return os.getpid()


def fail_slowly_while_leaked():
    """Keep a drain busy with failures, but only in the process that has leaked."""
    if kept:
        pause(0.5)
        fail()


def wait_for_go_file(folder):
    os.mkdir(Path(folder, "started"))  # unlike a file, this needs no descriptor
    wait_until(Path(folder, "go").exists)


# Streams.


def leave_stream_closed(name):
    with open(os.devnull, "w") as file:
        setattr(sys, name, file)


def close_original_stream(name):
    getattr(sys, name).close()


def close_both_original_streams():
    sys.stdout.close()
    sys.stderr.close()


def redirect_until_go_file(folder):
    with Path(folder + ".txt").open("w") as file, redirect_stdout(file):
        wait_for_go_file(folder)
        sys.stdout.write("redirected\n")


def redirect_for_good(path):
    sys.stdout = Path(path).open("w")  # noqa: SIM115


def print_line(name, text="printed"):
    print(text, file=getattr(sys, name), flush=True)
    return os.getpid()


# The working directory.


def enter_and_delete_directory():
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)


def list_deleted_directory_after_go_file(folder):
    enter_and_delete_directory()
    wait_for_go_file(folder)
    return os.listdir(".")


def enter_directory(folder):
    os.chdir(folder)


def report_directory():
    return os.getcwd()


# Connections of threads.


def _query_in_this_thread(barrier):
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    barrier.wait()  # so that each call has a thread of its own


def query_in_thread_pool():
    """Return how many sessions the database has afterwards."""
    gc.set_threshold(10**9)  # as in a large process, where full collections are rare
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(_query_in_this_thread, [threading.Barrier(4)] * 4))
    with connection.cursor() as cursor:
        if connection.vendor == "mysql":
            cursor.execute("SELECT count(*) FROM information_schema.processlist WHERE db = database()")
        else:
            cursor.execute("SELECT pg_stat_clear_snapshot()")
            cursor.execute("SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()")
        return cursor.fetchone()[0]


def read_cursor_of_ended_thread():
    def open_cursor():
        cursor = connection.chunked_cursor()  # on PostgreSQL, the rows stay on the server
        cursor.execute("SELECT 7")
        return cursor

    with ThreadPoolExecutor(1) as pool:
        cursor = pool.submit(open_cursor).result()
    for _ in range(6):
        query_in_thread_pool()
    return cursor.fetchone()[0]


def create_temporary_table():
    with connection.cursor() as cursor:
        cursor.execute("CREATE TEMPORARY TABLE scratch AS SELECT 1 AS n")


def create_temporary_table_in_own_loop():
    async def create():
        await sync_to_async(create_temporary_table)()

    asyncio.run(create())


# Descriptors.


def use_most_of_a_low_limit():
    lower_descriptor_limit(64)
    kept.extend(_open_files_until_short(spare=24))


def _open_files_until_short(spare=10):
    """Leave a few descriptors, with which the process can still connect and import."""
    files = []
    with suppress(OSError):
        while True:
            files.append(open(os.devnull))  # noqa: SIM115
    for _ in range(spare):
        files.pop().close()
    return files


def leak_descriptors():
    kept.extend(_open_files_until_short())
    return os.getpid()


def leak_every_descriptor():
    with suppress(OSError):
        while True:
            os.open(os.devnull, os.O_RDONLY)
    return os.getpid()


def close_leaked_descriptors():
    while kept:
        kept.pop().close()


def leave_descriptors_in_garbage():
    gc.set_threshold(10**9)
    files = _open_files_until_short()
    files.append(files)


def hold_descriptors_until_go_file(folder):
    files = _open_files_until_short()
    wait_for_go_file(folder)
    for file in files:
        file.close()


def fail_with_descriptors_in_variables():
    files = _open_files_until_short()
    raise ValueError(len(files))


def open_many_files():
    for file in [open(os.devnull) for _ in range(20)]:  # noqa: SIM115
        file.close()
    return os.getpid()


# Child processes and threads.


def keep_process_pool():
    kept.append(pool := ProcessPoolExecutor(1, multiprocessing.get_context("fork")))
    return pool.submit(os.getpid).result()


def leave_work_in_process_pool(journal):
    kept.append(pool := ProcessPoolExecutor(1, multiprocessing.get_context("fork")))
    pool_process = pool.submit(os.getpid).result()
    pool.submit(time.sleep, 1.0)
    pool.submit(append_line, journal, "done")
    return pool_process


def keep_manager_and_close_process_pool():
    context = multiprocessing.get_context("fork")
    kept.append(context.Manager())
    with ProcessPoolExecutor(1, context) as pool:
        pool.submit(os.getpid).result()


def keep_busy_process_pool_and_daemon():
    pool_process = keep_process_pool()
    kept[-1].submit(time.sleep, 600)
    return [pool_process, start_child_process(True)]


def start_child_process(is_daemon):
    child = multiprocessing.get_context("fork").Process(target=_sleep_without_output, daemon=is_daemon)
    child.start()
    return child.pid


def _sleep_without_output():
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.close(2)  # or the test would wait for the end of the worker's output
    time.sleep(600)


def start_detached_program():
    nothing = subprocess.DEVNULL
    kept.append(subprocess.Popen(["sleep", "600"], stderr=nothing, start_new_session=True))
    return kept[-1].pid


def wait_for_busy_process_pool(journal):
    append_line(journal, " ".join(map(str, keep_busy_process_pool_and_daemon())))
    time.sleep(600)


def use_process_pool_at_exit(journal):
    use_pool_at_exit(journal, partial(ProcessPoolExecutor, 1, multiprocessing.get_context("fork")))


def use_pool_at_exit(journal, create_pool=ThreadPoolExecutor):
    @atexit.register
    def say_goodbye():
        with create_pool() as pool:
            pool.submit(append_line, journal, "goodbye").result()

    # Make it run after multiprocessing's function, as it does if a job is the first to import that package.
    atexit.unregister(multiprocessing.util._exit_function)
    atexit.register(multiprocessing.util._exit_function)


def make_thread_starts_fail():
    threading.stack_size(2**60)  # no system has room for such a thread
