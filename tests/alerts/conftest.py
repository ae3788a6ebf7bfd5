"""An ALERT that keeps its digests."""

import pytest
from django.core.management import call_command

from django_backwave.alerts.poll import poll_alerts
from tests.monitoring.why.support import register_live_worker


class AlertInbox:
    """Is the function in ALERT, and looks as a worker or cron does."""

    def __init__(self, clock):
        self.clock, self.digests, self.before = clock, [], lambda: None

    def __call__(self, digest):
        self.before()
        self.digests.append(digest)

    def taken(self):
        found, self.digests = self.digests, []
        return found

    def minutes(self, count=1, *, is_served=True):
        """Let two workers look each minute, and return what was sent."""
        for _ in range(count):
            self.clock.advance(seconds=60)
            if is_served:
                register_live_worker(now=self.clock.now)
            poll_alerts(rest=54)
            poll_alerts(rest=54)
        return self.taken()

    def look(self, *, by_cron):
        assert poll_alerts(rest=0 if by_cron else 54)
        return self.taken()

    def cron(self, after=1):
        self.clock.advance(seconds=after)
        call_command("backwave_status", "--alert")
        return self.taken()


receive = None


@pytest.fixture
def inbox(clock, settings, monkeypatch):
    settings.ALLOWED_HOSTS = ["localhost", "10.0.0.1", "web.internal", ".shop.example.com"]
    settings.BACKWAVE = getattr(settings, "BACKWAVE", {}) | {"ALERT": f"{__name__}.receive"}
    monkeypatch.setattr(f"{__name__}.receive", made := AlertInbox(clock))
    return made


@pytest.fixture
def mail_file(tmp_path):
    return tmp_path / "mails"
