"""The overview and the progress tag, under the shop's strict content security policy."""

import pytest
from selenium.webdriver.common.actions.action_builder import ActionBuilder
from selenium.webdriver.common.actions.mouse_button import MouseButton

from tests.integration.browser.support import (
    open_in_admin,
    parcel_selector,
    place_order,
    receipt_selector,
    screenshot_and_check_width,
    wait_for_state,
)

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]


@pytest.fixture
def overview_page(browser, shop):
    with browser.holding_refreshes():
        open_in_admin(browser, shop, "")
        browser.click(".app-django_backwave a.section")
        yield browser


def does_overview_refresh(browser):
    return browser.script("""
        const old = document.getElementById("bw-overview");
        return window.tick.call().then(() => !old.isConnected)""")


def test_failures_appear_without_a_reload_and_one_group_can_be_requeued(overview_page, shop):
    assert "shop.charge" not in overview_page.text("#bw-overview")
    shop.run("""
from django_backwave import operations
from tests.integration.browser.sample_incidents import give_up
operations.pause(queue="retired")
give_up("shop.charge", "Order.DoesNotExist", 5)
give_up("shop.charge", "Customer.DoesNotExist", 4)
give_up("shop.charge_again", "Order.DoesNotExist", 3)
""")
    assert does_overview_refresh(overview_page)
    assert "5 jobs of shop.charge were dead-lettered" in overview_page.text(".bw-verdict")
    screenshot_and_check_width(overview_page, "70-overview")
    with overview_page.dark():
        screenshot_and_check_width(overview_page, "71-overview-dark")
    overview_page.click(".bw-verdict li a")
    assert overview_page.all("[data-code=given-up]")
    overview_page.driver.back()

    overview_page.click('#bw-failures [href*="/requeue/"][href$="job=shop.charge&error=Order.DoesNotExist"]')
    assert "5 jobs" in overview_page.text("#content")
    overview_page.wait(
        lambda: "action=pauses_changed queues=retired" in shop.said, "the worker knows the pause"
    )
    overview_page.click("#content form [type=submit]")

    shop.run("""
from django_backwave import operations
jobs = Job.objects.filter(queue="retired")
back = list(jobs.filter(state=1).values_list("name", "attempts__error_class"))
jobs.delete()
operations.resume(queue="retired")
assert back == [("shop.charge", "shop.Order.DoesNotExist")] * 5, back
""")


#: Returns the words in the first column of the table of errors that don't fit on one line.
FIND_BROKEN_WORDS = """
    const broken = [];
    for (const cell of document.querySelectorAll('#bw-failures th[scope="row"]')) {
        const texts = document.createTreeWalker(cell, NodeFilter.SHOW_TEXT);
        while (texts.nextNode()) {
            for (const word of texts.currentNode.data.matchAll(/[a-z]+/gi)) {
                const range = new Range();
                range.setStart(texts.currentNode, word.index);
                range.setEnd(texts.currentNode, word.index + word[0].length);
                if (range.getClientRects().length > 1) broken.push(word[0]);
            }
        }
    }
    return broken"""


def test_job_and_error_names_wrap_only_between_their_words(overview_page, shop):
    shop.run("""
from tests.integration.browser.sample_incidents import give_up
give_up("shop.charge", "SubscriptionPlan.DoesNotExist", 1)
give_up("shop.charge", "ConnectionRefusedError", 1)
""")
    try:
        assert does_overview_refresh(overview_page)
        assert "SubscriptionPlan.DoesNotExist" in overview_page.text("#bw-failures")
        with overview_page.at_width(1024):
            assert overview_page.script(FIND_BROKEN_WORDS) == []
    finally:
        shop.run('Job.objects.filter(queue="retired").delete()')


def state(browser):
    return browser.one("#bw-refresh-note").get_attribute("data-state")


def test_it_refreshes_after_a_middle_click_and_keeps_what_is_open_and_focused(overview_page):
    overview_page.one(".bw-numbers summary").click()
    overview_page.script("addEventListener('auxclick', (event) => event.preventDefault())")  # opens no tab
    actions = ActionBuilder(overview_page.driver)
    actions.pointer_action.click(overview_page.one('[href="?span=day"]'), button=MouseButton.MIDDLE)
    actions.perform()

    assert does_overview_refresh(overview_page)
    assert overview_page.all(".bw-numbers[open]")
    assert overview_page.driver.switch_to.active_element.text == "Last 24 hours"


AWAY = "const now = Date.now(); Date.now = () => now + 1e6;"
HIDDEN = "Object.defineProperty(document, 'hidden', { value: true, configurable: true })"
PRESS = "document.getElementById('bw-refresh').click()"


def test_auto_refresh_says_why_it_is_paused_and_then_resumes(overview_page):
    for why, begin, end in (
        (
            "selected",
            "getSelection().selectAllChildren(document.querySelector('dl'))",
            "getSelection().empty()",
        ),
        ("stopped", PRESS, PRESS),
        ("hidden", HIDDEN, "delete document.hidden; document.dispatchEvent(new Event('visibilitychange'))"),
        ("idle", AWAY, "dispatchEvent(new Event('keydown'))"),
    ):
        overview_page.script(begin)
        assert (does_overview_refresh(overview_page), state(overview_page)) == (False, why)
        assert "Refreshing" in overview_page.text("#bw-refresh-note")
        overview_page.script(end)
        assert why != "selected" or does_overview_refresh(overview_page)  # the others end at once
        overview_page.wait(lambda: state(overview_page) == "running", f"the end of {why}")

    overview_page.click("#bw-unattended")
    overview_page.script(AWAY)
    assert does_overview_refresh(overview_page)


def test_auto_refresh_reports_failed_requests_and_backs_off(overview_page):
    overview_page.script("window.realFetch = fetch")
    for answer, expected, wait in (
        ("Promise.reject()", "failed", 20),
        ("new Response('', { status: 500 })", "failed", 40),
        ("new Response('', { status: 429 })", "failed", 80),
        ("new Response('', { status: 403 })", "login", 160),
        ("new Response('<p>Who are you?')", "login", 300),
        ("new Response('<div id=bw-overview data-cut><p id=bw-verdict>')", "slow", 300),
        ("realFetch(...request)", "running", 10),
    ):
        overview_page.script(f"window.fetch = async (...request) => {answer}")
        assert does_overview_refresh(overview_page) == (expected in ("slow", "running"))
        assert (state(overview_page), overview_page.script("return window.tick.wait / 1000")) == (
            expected,
            wait,
        )

    overview_page.driver.delete_cookie("sessionid")
    assert not does_overview_refresh(overview_page)
    assert "Log in again" in overview_page.text("#bw-refresh-note")
    overview_page.script(f"window.fetch = () => new Promise(() => {{}}); {PRESS}; {PRESS}")
    assert state(overview_page) != "running"


def test_hanging_refresh_request_is_reported_and_aborted(overview_page):
    overview_page.script("""
        AbortSignal.timeout = () => (window.limit = new AbortController()).signal;
        window.realFetch = fetch;
        window.fetch = (url, { signal }) => new Promise((_, reject) => signal.onabort = reject);
        window.asked = window.tick.call();
        window.overdue.call()""")
    assert "does not answer" in overview_page.text("#bw-refresh-note")

    overview_page.script("window.fetch = realFetch; window.limit.abort(); return window.asked")
    assert does_overview_refresh(overview_page)
    assert state(overview_page) == "running"


def test_overview_works_without_javascript(overview_page):
    overview_page.command("Emulation.setScriptExecutionDisabled", value=True)
    try:
        overview_page.open(overview_page.one('[href="?span=day"]').get_attribute("href"))
        assert "Jobs per hour" in overview_page.text("#bw-work")
        assert not overview_page.one("#bw-refresh").is_displayed()
    finally:
        overview_page.command("Emulation.setScriptExecutionDisabled", value=False)


def test_discarding_a_dead_letter_cancels_its_child_and_clears_the_overview(browser, shop):
    order = place_order(browser, shop, "#decline")
    wait_for_state(browser, receipt_selector(order), "dead-lettered")
    open_in_admin(browser, shop, "django_backwave/")
    assert browser.all("[data-word=given-up]")
    assert "Jobs that wait because of it" in browser.text(".bw-verdict")
    assert not browser.all("[data-word=held]")
    screenshot_and_check_width(browser, "72-overview-children")

    browser.click('#bw-failures [href*="/discard/"][href*="send_receipt"]')
    browser.click("#content form [type=submit]")

    browser.open(shop.url)
    wait_for_state(browser, parcel_selector(order), "cancelled")
    open_in_admin(browser, shop, "django_backwave/")
    assert not browser.all("[data-word=given-up], [data-word=held]")


def test_a_job_in_the_queue_without_a_worker_runs_once_it_is_moved(browser, shop):
    order = place_order(browser, shop, "#misroute")
    open_in_admin(browser, shop, "django_backwave/")

    browser.click("[data-word=unserved] a")
    browser.one(".bw-operate summary").click()
    browser.one("#bw-queue").clear()
    browser.one("#bw-queue").send_keys("receipts")
    browser.click('[action*="/move/"] button')

    browser.open(shop.url)
    wait_for_state(browser, receipt_selector(order), "succeeded")


def test_progress_tag_updates_live_and_fires_the_finished_event(browser, shop):
    with shop.slow_gateway():
        number = place_order(browser, shop, "[name=pack]").rpartition("-")[2]
        browser.open(f"{shop.url}orders/{number}/")
        browser.wait_for_text("#payment", "Running")
        assert "Waiting" in browser.text("#parcel")
    browser.wait_for_text("#payment", "Done R-")  # the receipt needs the reload
    browser.wait_for_text("#parcel", "packing")
    screenshot_and_check_width(browser, "72-progress")

    browser.script("addEventListener('backwave:finished', (event) => window.ended = event.detail.state)")
    shop.run(
        f"from django_backwave.operations import cancel; cancel([Order.objects.get(pk={number}).parcel_job])"
    )
    browser.wait_for_text("#parcel", "Cancelled")
    assert browser.script("return window.ended") == "cancelled"
