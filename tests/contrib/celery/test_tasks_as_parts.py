"""A Celery task can't be a part or a parent, and the error says so."""

import pytest

from django_backwave.exceptions import InvalidJob
from tests.features.steps.parts.support import square
from tests.features.steps.support import plain_workflow  # noqa: F401

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]

FORMS = {"result": lambda result: result, "list": lambda result: [result], "id": lambda result: result.id}


@pytest.mark.parametrize("form", FORMS)
def test_wait_for_refuses_a_celery_task(tasks, plain_workflow, form):  # noqa: F811
    plain_workflow.start(lambda context: context.wait_for("ship", lambda: FORMS[form](tasks.add.delay(1, 2))))

    state, cause = plain_workflow.end
    assert state == "dead-lettered"
    assert "Celery task. Such a task can't be a part" in cause


@pytest.mark.parametrize("form", FORMS)
def test_after_refuses_a_celery_task(tasks, form):
    with pytest.raises(InvalidJob, match="Such a task can't be a part or a parent"):
        square.using(after=FORMS[form](tasks.add.delay(1, 2))).enqueue(3)
