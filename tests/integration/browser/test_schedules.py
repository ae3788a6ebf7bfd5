"""An operator's way through the pages of schedules."""

import pytest
from selenium.webdriver.common.keys import Keys

from tests.integration.browser.support import open_in_admin, screenshot_and_check_width

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]


def fill_and_submit_form(browser, **fields):
    for name, text in fields.items():
        browser.one(f"#id_{name}").clear()
        browser.one(f"#id_{name}").send_keys(text)
    with browser.another_page():
        browser.one("#id_when").send_keys(Keys.ENTER)


def test_operator_can_add_override_and_pause_schedules(browser, shop):
    open_in_admin(browser, shop, "django_backwave/schedule/add/")
    browser.one('option[value="shop.jobs.add_up_sales"]').click()
    fill_and_submit_form(browser, name="leap-day", when="7:00", occurrence="day:%Y-%m-%d")
    assert "0 7 * * *" in browser.text(".errorlist")
    fill_and_submit_form(browser, when="H 22-6 */90 * *", tz="EST")
    assert "every 90 days" in browser.text(".errorlist")
    screenshot_and_check_width(browser, "50-schedule-refused")
    fill_and_submit_form(browser, when="H 22-6 1 * *")
    browser.one("#id_when").clear()
    browser.one("#id_when").send_keys("every 90 minutes")
    browser.click("[name=_save]")
    assert "Not saved yet" in browser.text(".messagelist")
    screenshot_and_check_width(browser, "50-schedule-edited")
    fill_and_submit_form(browser, start="2020-01-06 09:00", end="2020-12-31")
    assert "No time is left" in browser.text(".module .warning")
    screenshot_and_check_width(browser, "50-schedule-ended")
    fill_and_submit_form(browser, when="0 7 29 feb *", tz="Europe/Berlin", end="2099-12-31")
    screenshot_and_check_width(browser, "50-schedule-form")
    browser.click("[name=_save]")

    open_in_admin(browser, shop, "django_backwave/schedule/")
    browser.click(".bw-schedules tbody th a")
    browser.click('a[href$="/time/"]')
    fill_and_submit_form(browser, when="30 4 * * mon-fri")
    browser.click("[name=_save]")
    screenshot_and_check_width(browser, "51-schedule")

    open_in_admin(browser, shop, "django_backwave/schedule/")
    browser.click('tr:last-child [action$="/pause/"] button')
    assert "time overridden by" in browser.text(".bw-schedules tbody tr")
    assert "paused" in browser.text(".bw-schedules tbody tr:last-child")
    with browser.dark():
        screenshot_and_check_width(browser, "52-schedules")
