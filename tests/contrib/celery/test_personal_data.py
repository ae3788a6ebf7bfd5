"""Finding and deleting Celery's tasks, which can't take secrets."""

import pytest

from django_backwave import Secret, operations
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job
from tests.integration.personal_data.support import MARKER, columns_with_marker

pytestmark = [pytest.mark.django_db, pytest.mark.rest]


@pytest.mark.parametrize("options", [{}, {"compression": "gzip"}, {"serializer": "pickle"}], ids=str)
def test_tasks_are_found_by_their_own_and_their_chains_arguments(tasks, monkeypatch, options):
    monkeypatch.setitem(tasks.app.conf, "accept_content", ["json", "pickle"])
    text = f'{MARKER} "é"'
    tasks.note.apply_async([{"to": [text]}], argsrepr="hidden", **options)
    tasks.spell.apply_async(kwargs={"value": text}, **options)
    (tasks.add.s(1, 2) | tasks.note.si(text)).apply_async(**options)
    tasks.note.apply_async(["ben"], **options)

    assert operations.find(MARKER) == []
    assert len(operations.delete(operations.find(text), cancel=True)) == 3
    assert Job.objects.count() == 1
    assert columns_with_marker() == set()


def test_pickle_that_celery_does_not_accept_is_searched_only_by_its_repr(tasks):
    tasks.note.apply_async([MARKER], serializer="pickle")
    tasks.note.apply_async([MARKER], serializer="pickle", argsrepr="hidden")

    assert len(operations.find(MARKER)) == 1


def test_task_annotated_with_secret_is_refused(tasks):
    @tasks.app.task(name="connect", shared=False, bind=True)
    def connect(self, token: Secret): ...

    try:
        with pytest.raises(InvalidJob, match="takes a Secret"):
            connect.delay(MARKER)
    finally:
        tasks.app.tasks.unregister("connect")
