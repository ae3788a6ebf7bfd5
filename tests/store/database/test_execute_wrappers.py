"""The execute wrappers that a project installs at ``connection_created`` outlive the package's own."""

import pytest
from django.db import connection
from django.db.backends.signals import connection_created

from django_backwave.store.enqueue.enqueue import insert_in_sequences
from tests.store.keyed_jobs import enqueue, keyed_job
from tests.support.factories import new_job

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("mysql")]


def project_wrapper(execute, *arguments):
    return execute(*arguments)


@pytest.fixture
def wrapper_installed_at_next_connect():
    def install(connection, **_):
        connection.execute_wrappers.append(project_wrapper)

    before = list(connection.execute_wrappers)
    connection.close()
    connection_created.connect(install)
    yield
    connection_created.disconnect(install)
    connection.execute_wrappers[:] = before


@pytest.mark.usefixtures("wrapper_installed_at_next_connect")
@pytest.mark.parametrize(
    "enqueue_job",
    [lambda: enqueue(keyed_job()), lambda: insert_in_sequences([new_job(sequence="c:1")], using="default")],
    ids=["key", "sequence"],
)
def test_an_enqueue_that_opens_the_connection_leaves_only_the_projects_wrapper(enqueue_job):
    before = list(connection.execute_wrappers)

    enqueue_job()

    assert [each for each in connection.execute_wrappers if each not in before] == [project_wrapper]
