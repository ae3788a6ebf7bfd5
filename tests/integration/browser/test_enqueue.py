"""An operator enqueues a job by hand, finds it by its argument, and copies it."""

import pytest
from selenium.webdriver.common.keys import Keys

from tests.integration.browser.support import open_in_admin, screenshot_and_check_width

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]


@pytest.fixture
def browser(browser):
    with browser.holding_refreshes():
        yield browser


def test_enqueue_find_and_copy(browser, shop):
    open_in_admin(browser, shop, "django_backwave/job/")
    browser.click(".bw-enqueue a")
    next(each for each in browser.all("option") if each.text == "shop.jobs.add_up_sales").click()
    browser.click(".bw-form button")
    browser.one("#id_arg_day").send_keys("1999-12-31")
    screenshot_and_check_width(browser, "60-enqueue")
    browser.click(".bw-form button")
    assert "The job is enqueued" in browser.text(".messagelist")

    open_in_admin(browser, shop, "django_backwave/job/")
    with browser.another_page():
        browser.one("#searchbar").send_keys("1999-12-31", Keys.ENTER)
    browser.click("#result_list tbody th a")
    browser.click('a[href$="/enqueue/"]')
    browser.click(".bw-form button")
    assert "an earlier job has the key sales:1999-12-31" in browser.text(".messagelist")
