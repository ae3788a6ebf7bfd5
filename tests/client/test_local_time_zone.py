"""On Windows, Django can't make ``TIME_ZONE`` the process's zone, so nothing may rely on that."""

from datetime import UTC, datetime

import pytest
from django.utils import timezone

from django_backwave import SlowDown


@pytest.mark.parametrize("use_tz", [True, False])
def test_slow_down_reads_a_naive_datetime_in_the_time_zone_setting_without_tzset(
    settings, monkeypatch, use_tz
):
    with monkeypatch.context() as windows:
        windows.delattr("time.tzset", raising=False)
        settings.TIME_ZONE, settings.USE_TZ = "Asia/Kathmandu", use_tz

    with timezone.override("America/Lima"):
        slow_down = SlowDown(datetime(2030, 1, 1, 12))

    assert slow_down.until == datetime(2030, 1, 1, 6, 15, tzinfo=UTC)
