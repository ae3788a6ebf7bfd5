"""For tests in which real workers send alerts by mail."""

from django_backwave.models import Alert
from tests.support.processes import wait_until


def alert_environment(mails, **more):
    named = {f"BACKWAVE_TEST_{key.upper()}": value for key, value in more.items()}
    return {"DJANGO_SETTINGS_MODULE": "tests.alerts.settings", "BACKWAVE_TEST_MAILS": str(mails), **named}


def wait_for_alert_polls(count):
    def version():
        return sum(Alert.objects.values_list("version", flat=True))

    end = version() + count
    wait_until(lambda: version() >= end)
