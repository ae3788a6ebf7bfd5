"""An operator deletes the messages that hold a sequence."""

import pytest

from tests.integration.browser.support import open_in_admin, screenshot_and_check_width

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]

STUCK = """
from django.utils import timezone
from django_backwave.models import Outgoing
refusal = "MessageReturned: No broker queue is bound to the exchange 'orders' for the routing key 'payed'."
for key, refusal in [("payed", refusal), ("shipped", "")]:
    message = {"id": key, "exchange": "orders", "routing_key": key, "body": '{"order":7,"note":"<b>"}'}
    Outgoing.objects.create(sequence="order-7", message=message, created_at=timezone.now(), refusal=refusal)
"""


def test_see_why_a_sequence_is_stuck_and_delete_its_messages(browser, shop):
    shop.run(STUCK)
    open_in_admin(browser, shop, "django_backwave/outgoing/")
    assert "MessageReturned" in browser.text("#result_list")
    assert '"<b>"' in browser.text("#result_list")
    screenshot_and_check_width(browser, "80-sequences")

    browser.one("#action-toggle").click()
    browser.one("select[name=action]").send_keys("Delete")
    browser.click("[name=index]")
    assert "order-7 #" in browser.text("#content")
    browser.click("#content [type=submit]")

    assert shop.count("django_backwave_outgoing") == 0
