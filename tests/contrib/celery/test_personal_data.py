"""Finding and deleting Celery's tasks, which can't take secrets."""

from dataclasses import dataclass
from functools import update_wrapper

import pytest

from django_backwave import Secret, operations
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job
from tests.integration.personal_data.support import MARKER, OLD_KEY, columns_with_marker, use_keys

pytestmark = pytest.mark.django_db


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


@dataclass
class UnhashableDecorator:
    function: object
    keeps_function: bool

    def __post_init__(self):
        update_wrapper(self, self.function)
        if not self.keeps_function:
            del self.__wrapped__

    def __call__(self, *args):
        return self.function(*args)


@pytest.fixture
def decorated_task(tasks):
    def define(function, *, keeps_function):
        decorated = UnhashableDecorator(function, keeps_function)
        return tasks.app.task(name="decorated", shared=False, typing=False)(decorated)

    yield define
    tasks.app.tasks.unregister("decorated")


def greet(name: str): ...


def log_in(token: Secret): ...


@pytest.mark.parametrize("keeps_function", [True, False])
def test_task_with_an_unhashable_decorator_is_sent(decorated_task, keeps_function):
    decorated_task(greet, keeps_function=keeps_function).delay("ana")

    assert len(operations.find("ana")) == 1


def test_secret_behind_an_unhashable_decorator_is_refused(decorated_task):
    with pytest.raises(InvalidJob, match="takes a Secret"):
        decorated_task(log_in, keeps_function=True).delay(MARKER)


@pytest.mark.parametrize("keys", [(), (OLD_KEY,)])
def test_of_all_missing_names_only_secret_refuses_text(tasks, decorated_task, settings, keys):
    def log_in_lazily(token): ...
    def greet_lazily(name): ...

    log_in_lazily.__annotations__["token"] = "for_type_checkers.Secret"
    greet_lazily.__annotations__["name"] = "for_type_checkers.Name"
    use_keys(settings, *keys)

    with pytest.raises(InvalidJob, match="outside TYPE_CHECKING"):
        decorated_task(log_in_lazily, keeps_function=True).delay(MARKER)
    tasks.app.tasks.unregister("decorated")
    decorated_task(greet_lazily, keeps_function=True).delay("ana")
    assert Job.objects.count() == 1


def test_failed_search_with_keys_refuses_only_text(decorated_task, settings):
    use_keys(settings, OLD_KEY)
    task = decorated_task(log_in, keeps_function=False)

    with pytest.raises(InvalidJob, match="update_wrapper"):
        task.delay(MARKER)
    task.delay(7)
    assert Job.objects.count() == 1
