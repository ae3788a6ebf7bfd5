"""The overview and the progress tag, under the shop's strict content security policy."""

import pytest

from tests.browser.test_schedules import shoot
from tests.browser.test_shop import open_in_admin, place

pytestmark = [pytest.mark.browser, pytest.mark.process, pytest.mark.only_on("sqlite")]

#: The test decides when the page's ten seconds are over.
BY_HAND = """
const later = window.setTimeout;
window.setTimeout = (call, wait, ...rest) =>
  call.name === "tick" ? window.due = { call, wait } : later(call, wait, ...rest);
"""


@pytest.fixture
def overview(browser, shop):
    added = browser.command("Page.addScriptToEvaluateOnNewDocument", source=BY_HAND)
    open_in_admin(browser, shop, "")
    browser.click(".app-django_backwave a.section")
    yield browser
    browser.command("Page.removeScriptToEvaluateOnNewDocument", **added)


def refreshes(browser):
    return browser.script("""
        const old = document.getElementById("bw-overview");
        return window.due.call().then(() => !old.isConnected)""")


def test_failures_appear_without_a_reload_and_one_group_goes_back(overview, shop):
    assert "shop.charge" not in overview.text("#bw-overview")
    shop.run("""
from django_backwave import operations
from tests.browser.scenes import give_up
operations.pause(queue="retired")
give_up("shop.charge", "Order.DoesNotExist", 5)
give_up("shop.charge", "Customer.DoesNotExist", 4)
give_up("shop.charge_again", "Order.DoesNotExist", 3)
""")
    assert refreshes(overview)
    assert "5 jobs of shop.charge were given up" in overview.text(".bw-verdict")
    shoot(overview, "70-overview")
    with overview.dark():
        shoot(overview, "71-overview-dark")
    overview.click(".bw-verdict li a")
    assert overview.all("[data-code=given-up]")
    overview.driver.back()

    overview.click('#bw-failures .button[href$="job=shop.charge&error=Order.DoesNotExist"]')
    assert "5 jobs" in overview.text("#content")
    overview.wait(lambda: "action=pauses_changed queues=retired" in shop.said, "the worker knows the pause")
    overview.click("#content form [type=submit]")

    shop.run("""
from django_backwave import operations
jobs = Job.objects.filter(queue="retired")
back = list(jobs.filter(state=1).values_list("name", "attempts__error_class"))
jobs.delete()
operations.resume(queue="retired")
assert back == [("shop.charge", "shop.Order.DoesNotExist")] * 5, back
""")


def test_the_refresh_waits_while_the_page_is_in_use_or_stopped(overview):
    for begin, end in (
        ("document.querySelector('.bw-spans a').focus()", "document.activeElement.blur()"),
        ("getSelection().selectAllChildren(document.querySelector('.bw-tiles'))", "getSelection().empty()"),
        ("document.querySelector('.bw-numbers').toggleAttribute('open')",) * 2,
        ("document.getElementById('bw-refresh').click()",) * 2,
        ("const now = Date.now(); Date.now = () => now + 1e6", "dispatchEvent(new Event('keydown'))"),
    ):
        overview.script(begin)
        assert not refreshes(overview), begin
        overview.script(end)
        assert refreshes(overview), end


def test_it_says_when_its_numbers_are_old(overview):
    overview.driver.delete_cookie("sessionid")
    assert not refreshes(overview)
    assert "Log in again" in overview.text("#bw-refresh-note")

    overview.script("window.fetch = () => Promise.reject()")
    waits = [refreshes(overview) or overview.script("return window.due.wait / 1000") for _ in range(5)]
    assert waits == [40, 80, 160, 300, 300]
    assert "does not answer" in overview.text("#bw-refresh-note")


def test_it_can_be_read_without_scripts(overview):
    overview.command("Emulation.setScriptExecutionDisabled", value=True)
    try:
        overview.open(overview.one('[href="?span=day"]').get_attribute("href"))
        assert "Done an hour" in overview.text("#bw-work")
        assert not overview.one("#bw-refresh").is_displayed()
    finally:
        overview.command("Emulation.setScriptExecutionDisabled", value=False)


def test_a_customer_follows_an_order(browser, shop):
    with shop.slow_gateway():
        number = place(browser, shop, "[name=pack]").rpartition("-")[2]
        browser.open(f"{shop.url}orders/{number}/")
        browser.wait_for_text("#payment", "Running")
        assert "Waiting" in browser.text("#parcel")
    browser.wait_for_text("#payment", "Done R-")  # the receipt needs the reload
    browser.wait_for_text("#parcel", "packing")
    shoot(browser, "72-progress")

    browser.script("addEventListener('backwave:finished', (event) => window.ended = event.detail.state)")
    shop.run(
        f"from django_backwave.operations import cancel; cancel([Order.objects.get(pk={number}).parcel_job])"
    )
    browser.wait_for_text("#parcel", "Cancelled")
    assert browser.script("return window.ended") == "cancelled"
