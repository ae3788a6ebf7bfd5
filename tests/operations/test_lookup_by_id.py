"""An operation's answer can be looked up by `result.id`, and is otherwise the dict that it always was."""

import pickle
from uuid import UUID, uuid4

import pytest

from django_backwave import CancelResult, operations
from tests.app.jobs import add

pytestmark = pytest.mark.django_db


def test_operation_result_accepts_string_ids_and_keeps_uuid_keys():
    result = add.enqueue(1, 2)

    answers = operations.cancel([result.id])

    assert answers[result.id] is answers.get(result.id) is CancelResult.CANCELLED
    assert result.id in answers
    assert answers == {UUID(result.id): CancelResult.CANCELLED}
    assert type(pickle.loads(pickle.dumps(answers))) is dict  # noqa: S301
    assert add.get_result(UUID(result.id)).id == result.id


@pytest.mark.parametrize("other", [str(uuid4()), "no id"], ids=["unknown", "malformed"])
def test_unknown_or_malformed_id_is_a_missing_key(other):
    answers = operations.cancel([add.enqueue(1, 2).id])

    assert (other in answers, answers.get(other, 7)) == (False, 7)
    with pytest.raises(KeyError):
        answers[other]
