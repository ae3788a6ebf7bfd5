"""Wherever an operation takes a name, a `(str, Enum)` member stands for its value."""

from enum import Enum

import pytest

from django_backwave import JobState, models, operations, schedules
from django_backwave.core.outcome import Snoozed
from tests.store.latches.support import settle_job
from tests.store.limits.handlers import export, free
from tests.store.limits.support import start_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


class Name(str, Enum):  # noqa: UP042 - the older way, which formats by its name
    EXPORT = "export"
    QUEUE = "default"
    TENANT = "tenant:a"
    LANE = "export/tenant:a"
    TAG = "vip"


@pytest.mark.parametrize(
    ("name", "each", "row"),
    [
        (Name.EXPORT, None, "export"),
        (Name.EXPORT, Name.TENANT, "export/tenant:a"),
        (Name.LANE, None, "export/tenant:a"),
    ],
)
def test_limit_operations_accept_enum_members(name, each, row):
    export.enqueue("a")
    settle_job(*start_jobs(), Snoozed(30, closes=True))

    assert operations.open_limit(name, each=each)
    assert operations.set_limit(name, each=each, at_once=7)
    assert models.Limit.objects.get(set_at_once=7).pk == row
    assert operations.reset_limit(name, each=each)


@pytest.mark.parametrize("target", [{"queue": Name.QUEUE}, {"name": Name.EXPORT}])
def test_pause_and_resume_accept_enum_members(target):
    operations.pause(**target)

    assert [models.Pause.objects.get().target] == list(target.values())
    assert operations.resume(**target) is operations.ResumeResult.RESUMED


@pytest.mark.parametrize(
    "where",
    [
        {"queue": Name.QUEUE},
        {"name": Name.EXPORT},
        {"lane": Name.EXPORT},
        {"lane": Name.LANE},
        {"tag": Name.TAG},
    ],
)
def test_cancel_matching_filters_accept_enum_members(where):
    result = export.using(tags=["vip"]).enqueue("a")

    operations.cancel_matching(**where)

    result.refresh()
    assert result.state is JobState.CANCELLED


def test_unknown_queue_warning_shows_the_enum_members_value(caplog):
    operations.cancel_matching(queue=Name.TAG)

    assert "kind=queue value=vip:" in caplog.text


def test_schedule_operations_accept_enum_members():
    schedules.put(Name.TAG, free, "H H * * *")

    assert not schedules.put("vip", free, "H H * * *")
    assert schedules.pause(Name.TAG)
    assert schedules.remove(Name.TAG)
