"""A failing health check mails `ADMINS` once, and not at every poll."""

import pytest

from django_backwave.views import error_reports, monitoring
from tests.monitoring.support import BEARER


@pytest.fixture
def poll(client, settings, monkeypatch, mailoutbox):
    """Give a function that polls the view, without a database, and returns the number of mails so far."""
    settings.ADMINS = ["ops@example.com"]
    settings.MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
    monkeypatch.setattr(error_reports, "_reported_at", {})

    def poll(query="", *, healthy=False):
        monkeypatch.setattr(
            monitoring, "find_problems", lambda _, **_options: [] if healthy else ["No worker is alive."]
        )
        response = client.get(f"/backwave/health?{query}", headers=BEARER)
        assert response.status_code == (200 if healthy else 503)
        return len(mailoutbox)

    return poll


def test_repeated_failures_are_logged_as_errors_without_mails(poll, caplog):
    assert [poll(), poll(), poll("_=123")] == [1, 1, 1]
    assert [each.levelname for each in caplog.records] == ["ERROR", "ERROR", "ERROR"]


def test_a_failure_after_a_recovery_is_mailed(poll):
    assert [poll(), poll(healthy=True), poll()] == [1, 1, 2]


def test_a_lasting_failure_is_mailed_again_after_an_hour(poll, monkeypatch):
    poll()
    later = error_reports.clock.monotonic() + 3601
    monkeypatch.setattr(error_reports.clock, "monotonic", lambda: later)

    assert [poll(), poll()] == [2, 2]


def test_monitors_with_different_thresholds_neither_reset_nor_silence_each_other(poll):
    assert [poll("max_dead=0"), poll(healthy=True), poll("max_dead=0"), poll()] == [1, 1, 1, 2]
