"""The worker's own connections follow a login that is rotated in the settings."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from django.db import OperationalError, connections

from django_backwave.core.states import JobState
from django_backwave.worker.database.connections import drop_connection
from django_backwave.worker.database.sessions import configure_worker_connection, second_connection
from tests.support.factories import ready_job
from tests.worker.connection_limit import connection_limited_user
from tests.worker.project import Project
from tests.worker.support import wait_for_state

pytestmark = pytest.mark.django_db(transaction=True)

#: SQLite ignores the login, so these tests can use any.
in_process = pytest.mark.only_on("sqlite")


@pytest.fixture
def refused_users():
    return set()


@pytest.fixture
def logins(monkeypatch, refused_users):
    """The user and the password with which each connection is opened."""
    engine, used = type(connections["default"]), []
    get_connection_params = engine.get_connection_params

    def record_login(connection):
        if connection.settings_dict["USER"] in refused_users:
            raise connection.Database.OperationalError("the login is refused")
        used.append((connection.settings_dict["USER"], connection.settings_dict["PASSWORD"]))
        return get_connection_params(connection)

    monkeypatch.setattr(engine, "get_connection_params", record_login)
    return used


@pytest.fixture
def rotate(monkeypatch, settings):
    def set_login(user, password):
        monkeypatch.setitem(settings.DATABASES["default"], "USER", user)
        monkeypatch.setitem(settings.DATABASES["default"], "PASSWORD", password)

    set_login("blue", "first")
    return set_login


def in_worker_thread(function):
    def run():
        configure_worker_connection("default", lease=60.0)
        function()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(run).result()


def connect_once(alias="default"):
    connections[alias].ensure_connection()
    drop_connection(alias)


@in_process
def test_each_connect_uses_the_current_login(logins, rotate, refused_users):
    def connect_after_each_rotation():
        connect_once()
        rotate("blue", "second")
        connect_once()
        rotate("green", "third")
        refused_users.add("blue")
        connect_once()

    in_worker_thread(connect_after_each_rotation)

    assert logins == [("blue", "first"), ("blue", "second"), ("green", "third")]


@in_process
def test_a_second_connection_follows_the_alias_that_it_was_copied_from(logins, rotate):
    with second_connection("default", lease=60.0) as alias:
        rotate("blue", "second")
        connect_once(alias)

    assert logins == [("blue", "second")]


@in_process
def test_a_connection_that_replaces_an_unclosable_one_follows_the_settings(logins, rotate):
    def drop_inside_a_transaction():
        abandoned = connections["default"]
        abandoned.in_atomic_block = True
        drop_connection("default")
        assert connections["default"] is not abandoned
        rotate("blue", "second")
        connect_once()

    in_worker_thread(drop_inside_a_transaction)

    assert logins == [("blue", "second")]


@in_process
def test_a_token_that_the_engine_has_stored_is_kept(logins, rotate, refused_users):
    def connect_with_token():
        connections["default"].settings_dict["PASSWORD"] = "token"
        connect_once()
        rotate("green", "the older token of another thread")
        refused_users.add("blue")
        connect_once()

    in_worker_thread(connect_with_token)

    assert logins == [("blue", "token"), ("green", "token")]


@in_process
def test_the_login_for_another_server_is_not_used(logins, rotate, settings):
    def connect_during_and_after_a_switch():
        with mock.patch.dict(settings.DATABASES["default"], HOST="archive", USER="reader", PASSWORD="theirs"):
            connect_once()
        rotate("blue", "second")
        connect_once()

    in_worker_thread(connect_during_and_after_a_switch)

    assert logins == [("blue", "first"), ("blue", "second")]


@in_process
def test_a_handlers_temporary_user_is_not_used_even_after_an_outage(logins, rotate, refused_users):
    def connect_while_a_handler_is_the_reader():
        rotate("reader", "theirs")
        connect_once()
        refused_users.update(["blue", "reader"])
        with pytest.raises(OperationalError):
            connect_once()
        refused_users.clear()
        connect_once()

    in_worker_thread(connect_while_a_handler_is_the_reader)

    assert logins == [("blue", "first"), ("blue", "first")]


@in_process
def test_an_earlier_user_is_used_again_once_the_settings_have_it(logins, rotate, refused_users):
    def connect_during_and_after_a_refusal():
        rotate("green", "second")
        refused_users.add("blue")
        connect_once()
        rotate("reader", "theirs")
        refused_users.add("green")
        connect_once()
        refused_users.remove("green")
        rotate("green", "second")
        connect_once()

    in_worker_thread(connect_during_and_after_a_refusal)

    assert logins == [("green", "second"), ("reader", "theirs"), ("green", "second")]


@in_process
def test_a_user_at_its_connection_limit_is_not_replaced(rotate):
    engine = type(connections["default"])
    connect = mock.Mock(side_effect=engine.Database.OperationalError('too many connections for role "blue"'))

    def connect_while_a_handler_is_the_reader():
        rotate("reader", "theirs")
        with mock.patch.object(engine, "get_new_connection", connect), pytest.raises(OperationalError):
            connect_once()

    in_worker_thread(connect_while_a_handler_is_the_reader)

    assert connect.call_count == 1


JOBS = """
from django.conf import settings

from django_backwave import job


@job
def log_in_as(name):
    settings.DATABASES["default"].update(USER=name, PASSWORD=name)
"""


@pytest.mark.slow
@pytest.mark.only_on("postgres", "mysql")
def test_a_worker_runs_jobs_after_its_first_login_is_revoked(tmp_path):
    project = Project(tmp_path)
    project.write("shop/jobs.py", JOBS)

    def run_job(name):
        payload = f'{{"args": ["{name}"], "kwargs": {{}}}}'
        wait_for_state(ready_job(now=None, name="shop.jobs.log_in_as", payload=payload), JobState.SUCCEEDED)

    with (
        connection_limited_user(20) as old,
        connection_limited_user(20) as new,
        project.manage("backwave_worker", "--poll", "0.1", **old.environment),
    ):
        run_job(new.name)
        with old.locked_out():
            run_job(new.name)
