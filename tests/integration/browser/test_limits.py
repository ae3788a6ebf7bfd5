"""An operator's way through the pages of limits."""

import pytest

from tests.integration.browser.support import (
    open_in_admin,
    place_order,
    receipt_selector,
    screenshot_and_check_width,
    wait_for_state,
)

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]

PAGE = "django_backwave/limit/gateway/change/"


def test_limit_set_to_zero_holds_jobs_until_it_is_reset(browser, shop):
    wait_for_state(browser, receipt_selector(place_order(browser, shop)), "succeeded")
    open_in_admin(browser, shop, PAGE)
    browser.one("#id_at_once").send_keys("0")
    browser.click("[name=_save]")
    try:
        order = place_order(browser, shop)
        open_in_admin(browser, shop, "django_backwave/limit/")
        assert "stopped" in browser.text("#content-main")
        with browser.dark():
            screenshot_and_check_width(browser, "60-limits")
        open_in_admin(browser, shop, PAGE)
        screenshot_and_check_width(browser, "61-limit")
        browser.click('#content-main a[href*="/job/"]')
        assert "to a concurrency of 0" in browser.text("#content-main")
        screenshot_and_check_width(browser, "62-limited-job")
    finally:  # other tests share the shop
        open_in_admin(browser, shop, PAGE)
        browser.click("[name=_reset]")

    browser.open(shop.url)
    wait_for_state(browser, receipt_selector(order), "succeeded")
