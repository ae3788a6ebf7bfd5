"""The shop in a browser: orders, jobs that change their state before one's eyes, cancel from the admin."""

from __future__ import annotations

import pytest
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.keys import Keys

from tests.integration.browser.chromium import NARROWEST, Browser
from tests.integration.browser.support import (
    FAIL,
    ORDER,
    PACK,
    log_in,
    newest_order,
    open_in_admin,
    parcel_selector,
    place_order,
    receipt_selector,
    wait_for_state,
)
from tests.integration.example.shop_process import RunningShop

# Once is enough: the shop has a database of its own.
pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]


def set_reload_marker(browser: Browser) -> None:
    """Leave a mark in the document, which is gone if it is loaded again."""
    browser.script("window.marked = true")


def has_reload_marker(browser: Browser) -> bool:
    """Say whether it is the same document."""
    return bool(browser.script("return window.marked === true"))


def test_an_order_is_followed_until_its_job_has_succeeded(browser: Browser, shop: RunningShop) -> None:
    browser.open(shop.url)
    browser.screenshot("01-shop-empty")

    with shop.slow_gateway():
        browser.click(ORDER)
        order = newest_order(browser)
        set_reload_marker(browser)
        wait_for_state(browser, receipt_selector(order), "running")
        assert "the list follows them" in browser.text("#pace")
        browser.screenshot("02-receipt-running")
    wait_for_state(browser, receipt_selector(order), "succeeded")

    assert has_reload_marker(browser), "nobody has loaded the page again"
    assert "attempt 1" in browser.text(f"{receipt_selector(order)} .facts")
    assert '{"receipt": "R-' in browser.text(f"{receipt_selector(order)} .detail")
    browser.wait_for_text("#pace", "All jobs have finished.")
    number = order.rpartition("-")[2]
    heard = browser.script("return document.getElementById('news').textContent")
    assert heard == f"Receipt of order {number}: succeeded.", "read out by screen readers"
    browser.screenshot("03-receipt-succeeded")


def test_page_stops_polling_once_all_jobs_have_finished(browser: Browser, shop: RunningShop) -> None:
    order = place_order(browser, shop)
    wait_for_state(browser, receipt_selector(order), "succeeded")
    browser.wait_for_text("#pace", "All jobs have finished.")

    asked = browser.driver.execute_async_script(  # type: ignore[no-untyped-call]
        """
        const done = arguments[0];
        const asked = () => performance.getEntriesByType("resource")
          .filter((entry) => entry.name.includes("/orders/newest/")).length;
        const before = asked();
        setTimeout(() => done(asked() - before), 2500);
        """
    )

    assert asked == 0


def test_rolled_back_order_leaves_no_order_and_no_job(browser: Browser, shop: RunningShop) -> None:
    browser.open(shop.url)
    before = shop.count("shop_order"), shop.count("django_backwave_job")
    cards = len(browser.all(".card"))

    browser.click(FAIL)

    assert "Nothing was written." in browser.text("#failure")
    assert "Looked for again: 0 orders and 0 jobs found." in browser.text("#failure")
    assert (shop.count("shop_order"), shop.count("django_backwave_job")) == before
    assert len(browser.all(".card")) == cards
    browser.screenshot("04-order-failed")


def test_validation_error_is_linked_to_its_field_with_aria_attributes(
    browser: Browser, shop: RunningShop
) -> None:
    browser.open(shop.url)
    browser.script("document.querySelector('.order form').noValidate = true")
    browser.one("#id_email").clear()

    browser.click(ORDER)

    email = browser.one("#id_email")
    assert email.get_attribute("aria-invalid") == "true"
    described_by = (email.get_attribute("aria-describedby") or "").split()
    assert any("required" in browser.text(f"#{each}") for each in described_by)
    browser.screenshot("05-order-refused")


def test_a_running_job_is_cancelled_from_the_admin(browser: Browser, shop: RunningShop) -> None:
    order = place_order(browser, shop, PACK)
    wait_for_state(browser, parcel_selector(order), "running")
    set_reload_marker(browser)
    browser.screenshot("06-parcel-running")
    details = browser.one(f"{parcel_selector(order)} .more a").get_attribute("href")
    job = str(details).rstrip("/").split("/")[-2]

    with browser.another_tab(), browser.holding_refreshes():
        browser.open(str(details))
        browser.screenshot("07-admin-login")
        log_in(browser, shop)
        assert job in browser.text(".bw-identity")
        browser.screenshot("08-admin-job-running")
        open_in_admin(browser, shop, "django_backwave/lease/")
        assert job[-8:] in browser.text("#result_list")
        browser.screenshot("09-admin-leases")
        browser.open(str(details))
        browser.click(".bw-danger")
        assert "asked to stop" in browser.text(".messagelist")
        browser.screenshot("10-admin-job-asked-to-stop")
    wait_for_state(browser, parcel_selector(order), "cancelled")

    assert has_reload_marker(browser), "nobody has loaded the page again"
    assert "cancel" in browser.text(f"{parcel_selector(order)} .detail")
    assert browser.text(f"{parcel_selector(order)} button") == "Pack again"
    browser.screenshot("11-parcel-cancelled")
    with browser.another_tab():
        browser.open(str(details))
        assert "cancelled" in browser.text(".bw-identity")
        assert "admin" in browser.text("[aria-labelledby=bw-actions]")
        browser.screenshot("12-admin-job-cancelled")


def test_an_invoice_that_hangs_is_killed_and_its_page_shows_where(browser, shop):
    place_order(browser, shop, "#jam")
    browser.screenshot("12a-invoice-hangs")
    open_in_admin(browser, shop, "django_backwave/job/?name=shop.jobs.write_invoice")
    page = browser.one("#result_list tbody a").get_attribute("href")

    def is_written():
        browser.open(page)
        return "succeeded" in browser.text(".bw-identity")

    browser.wait(is_written, "the second attempt")

    shown = browser.script("return document.body.textContent")
    for text in ("shop.Order(pk=", "date(20", "timed out", "in write_invoice", "Please pay 12.50 €"):
        assert text in shown
    browser.screenshot("12b-invoice-written")


def test_a_large_order_is_watched_and_approved(browser: Browser, shop: RunningShop) -> None:
    process = f"{place_order(browser, shop, '#large')} .process"
    browser.wait_for_text(f"{process} .steps", "waiting")
    with browser.at_width(NARROWEST):
        assert browser.overflow() <= 0
    browser.screenshot("12c-large-order-waiting")

    browser.click(f"{process} [id^=approve-]")

    browser.wait_for_text(f"{process} .state", "succeeded")
    assert [step.text for step in browser.all(f"{process} .steps .badge")] == ["done"] * 4
    assert "Shipped as parcel P-" in browser.text(f"{process} .detail")
    assert not browser.all(f"{process} button")
    browser.screenshot("12c-large-order-approved")


@pytest.mark.parametrize(
    ("item", "button", "names"),
    [("lamp", "withdraw", ["withdrawn"]), ("chair", "approve", ["approved", "ship", "recall"])],
)
def test_a_large_order_is_refunded_if_it_is_withdrawn_or_the_carrier_hangs(
    browser: Browser, shop: RunningShop, item: str, button: str, names: list[str]
) -> None:
    browser.open(shop.url)
    browser.one("#id_item").send_keys(item)
    browser.click("#large")
    process = f"{newest_order(browser)} .process"
    browser.wait_for_text(f"{process} .steps", "waiting")

    browser.click(f"{process} [id^={button}-]")

    browser.wait_for_text(f"{process} .state", "succeeded")
    shown = [step.text for step in browser.all(f"{process} .steps code")]
    assert shown == ["charge", "book", *names, "unbook", "refund"]
    browser.screenshot(f"12d-large-order-refunded-{item}")


def test_job_page_updates_its_log_and_final_state_live(browser: Browser, shop: RunningShop) -> None:
    order = place_order(browser, shop, PACK)
    details = str(browser.one(f"{parcel_selector(order)} .more a").get_attribute("href"))
    wait_for_state(browser, parcel_selector(order), "running")
    browser.open(details)
    log_in(browser, shop)
    set_reload_marker(browser)

    def lines() -> int:
        return int(browser.script("return document.querySelectorAll('.bw-log time').length"))

    at_first = lines()
    browser.wait(lambda: lines() > at_first + 2, "more lines")
    assert has_reload_marker(browser)
    browser.screenshot("18-admin-job-log")
    with browser.another_tab():
        browser.open(details)
        browser.click(".bw-danger")
    browser.wait_for_text(".bw-identity", "cancelled")


def test_several_jobs_are_cancelled_by_the_action_in_the_admins_list(
    browser: Browser, shop: RunningShop
) -> None:
    orders = [place_order(browser, shop, PACK) for _ in range(2)]
    for order in orders:
        wait_for_state(browser, parcel_selector(order), "running")

    with browser.another_tab():
        open_in_admin(browser, shop, "django_backwave/job/?state=running")
        boxes = browser.all("#result_list .action-select")
        assert len(boxes) == 2
        for box in boxes:
            box.click()
        browser.one("select[name=action] option[value=cancel_selected]").click()
        browser.screenshot("13-admin-jobs-selected")
        browser.click("button[name=index]")
        assert "2 asked to stop" in browser.text(".messagelist")
        browser.screenshot("14-admin-jobs-asked-to-stop")
        open_in_admin(browser, shop, "django_backwave/job/")
        browser.screenshot("15-admin-jobs")
        open_in_admin(browser, shop, "django_backwave/worker/")
        browser.screenshot("16-admin-workers")
        open_in_admin(browser, shop, "django_backwave/action/")
        browser.screenshot("17-admin-actions")

    for order in orders:
        wait_for_state(browser, parcel_selector(order), "cancelled")


def test_order_can_be_placed_and_cancelled_by_keyboard(browser: Browser, shop: RunningShop) -> None:
    def press(*keys: str) -> None:
        ActionChains(browser.driver).send_keys(*keys).perform()

    def tab_to(script: str) -> None:
        for _ in range(40):
            if browser.script(f"return {script}"):
                return
            press(Keys.TAB)
        raise AssertionError(f"not reached by the tab key: {script}")

    browser.open(shop.url)
    press(Keys.TAB)
    assert browser.script("return document.activeElement.className") == "skip"
    tab_to("document.activeElement.id === 'id_email'")
    press("keyboard@example.com")  # in place of what was there: the tab key selects it all
    tab_to("document.activeElement.name === 'pack'")
    browser.screenshot("18-focus")
    with browser.another_page():
        press(Keys.ENTER)
    order = newest_order(browser)
    assert "keyboard@example.com" in browser.text(order)
    wait_for_state(browser, parcel_selector(order), "running")

    tab_to("document.activeElement.id.startsWith('cancel-')")
    seen = browser.text(f"{parcel_selector(order)} .facts")
    browser.wait(lambda: browser.text(f"{parcel_selector(order)} .facts") != seen, "news in the list")
    assert browser.script("return document.activeElement.id") == order.replace("#order", "cancel")
    with browser.another_page():
        press(Keys.ENTER)

    browser.wait_for_text(".told", "asked to stop")
    browser.screenshot("19-parcel-asked-to-stop")
    wait_for_state(browser, parcel_selector(order), "cancelled")


def test_focus_moves_to_the_card_when_the_focused_button_disappears(
    browser: Browser, shop: RunningShop
) -> None:
    order = place_order(browser, shop, PACK)
    wait_for_state(browser, parcel_selector(order), "running")
    browser.script("document.querySelector('[id^=cancel-]').focus()")
    address = browser.one("[id^=cancel-]").get_attribute("formaction")

    browser.script(
        f"""
        const form = new FormData(document.getElementById("order-actions"));
        fetch("{address}", {{ method: "POST", body: form, redirect: "manual" }});
        """
    )

    wait_for_state(browser, parcel_selector(order), "cancelled")
    assert browser.script("return document.activeElement.id") == order.removeprefix("#")


@pytest.mark.parametrize("page", ["", "admin/django_backwave/job/", "admin/django_backwave/lease/"])
def test_pages_do_not_overflow_a_narrow_window(browser: Browser, shop: RunningShop, page: str) -> None:
    order = place_order(browser, shop)
    wait_for_state(browser, receipt_selector(order), "succeeded")
    details = browser.one(f"{receipt_selector(order)} .more a").get_attribute("href")
    open_in_admin(browser, shop, page.removeprefix("admin/")) if page else None

    with browser.at_width(NARROWEST):
        assert browser.overflow() <= 0
        if page:
            browser.open(str(details))
            assert browser.overflow() <= 0


def test_shop_background_changes_in_dark_mode(browser: Browser, shop: RunningShop) -> None:
    with browser.dark():
        order = place_order(browser, shop, PACK)
        wait_for_state(browser, parcel_selector(order), "running")
        browser.screenshot("20-shop-dark")
        dark = browser.script("return getComputedStyle(document.body).backgroundColor")
        browser.click(FAIL)
        browser.screenshot("21-order-failed-dark")
        open_in_admin(browser, shop, "django_backwave/job/")
        browser.screenshot("22-admin-jobs-dark")

    browser.open(shop.url)
    assert browser.script("return getComputedStyle(document.body).backgroundColor") != dark


def test_page_resumes_polling_after_a_network_outage(browser: Browser, shop: RunningShop) -> None:
    with shop.slow_gateway():
        order = place_order(browser, shop)
        browser.driver.set_network_conditions(offline=True, latency=0, throughput=0)
        try:
            browser.wait_for_text("#pace", "The shop cannot be reached. Trying again.")
        finally:
            browser.driver.delete_network_conditions()

    wait_for_state(browser, receipt_selector(order), "succeeded")
    browser.wait(lambda: "reached" not in browser.text("#pace"), "the warning is gone")


def test_without_javascript_there_is_a_link_to_reload(browser: Browser, shop: RunningShop) -> None:
    browser.command("Emulation.setScriptExecutionDisabled", value=True)
    try:
        with shop.slow_gateway():
            order = place_order(browser, shop)
            assert browser.text("#pace") == "Some jobs are unfinished; reload to see how they stand."
            browser.screenshot("23-without-javascript")
        browser.wait(
            lambda: browser.click(".reload") or "succeeded" in browser.text(receipt_selector(order)),  # type: ignore[func-returns-value]
            "the state after some reloads",
        )
    finally:
        browser.command("Emulation.setScriptExecutionDisabled", value=False)
