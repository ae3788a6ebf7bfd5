"""A double click and the Back button, in a real browser."""

from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlencode
from urllib.request import Request, build_opener

import pytest

from tests.integration.browser.support import open_in_admin, screenshot_and_check_width

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]

PAGE = "django_backwave/schedule/stored_3Aclicks"
RUN_NOW = '[action$="/run_now/"] button'
IMPORTS = "from django_backwave import operations, schedules; from shop.jobs import find_bestseller; "


def put_schedule(shop, when):
    shop.run(f"{IMPORTS}schedules.put('clicks', find_bestseller, {when!r}, overlap=True, actor='ben')")


@pytest.fixture(autouse=True)
def schedule(shop):
    put_schedule(shop, "0 7 29 2 *")
    yield
    shop.run(f"{IMPORTS}schedules.remove('clicks')")


def double_click(browser, css):
    """Click twice. The responses are delayed, so that the second click comes before the next page."""
    browser.command("Network.enable")
    conditions = {"offline": False, "downloadThroughput": -1, "uploadThroughput": -1}
    browser.command("Network.emulateNetworkConditions", latency=1000, **conditions)
    try:
        with browser.another_page():
            browser.script(
                f"const b = document.querySelector({css!r}); setTimeout(() => b.click(), 300); b.click()"
            )
    finally:
        browser.command("Network.emulateNetworkConditions", latency=0, **conditions)


def go_back(browser):
    browser.driver.back()
    browser.wait(lambda: browser.script("return document.readyState === 'complete'"), "the earlier page")


def test_double_click_on_run_now_makes_one_job_and_a_later_click_another(browser, shop):
    open_in_admin(browser, shop, f"{PAGE}/change/")
    actions = shop.count("django_backwave_action")

    double_click(browser, RUN_NOW)

    [message] = browser.all(".messagelist li")
    assert "The job of the schedule clicks is enqueued." in message.text
    assert shop.count("django_backwave_action") == actions + 1

    browser.click(RUN_NOW)
    assert shop.count("django_backwave_action") == actions + 2


def click_with_mouse(browser, css, *, count):
    """Click as the system reports it: ``count`` is 2 for the second click of a double click."""
    x, y = browser.script(
        f"const box = document.querySelector({css!r}).getBoundingClientRect();"
        "return [box.x + box.width / 2, box.y + box.height / 2]"
    )
    for event in ("mousePressed", "mouseReleased"):
        browser.command("Input.dispatchMouseEvent", type=event, x=x, y=y, button="left", clickCount=count)


@pytest.mark.parametrize("page", [f"{PAGE}/change/", "django_backwave/schedule/?q=clicks"])
@pytest.mark.parametrize("second_button", [RUN_NOW, '[action$="/pause/"] button'], ids=["same", "shifted"])
def test_second_click_that_lands_on_the_next_page_does_nothing(browser, shop, page, second_button):
    open_in_admin(browser, shop, page)
    actions = shop.count("django_backwave_action")
    with browser.another_page():
        click_with_mouse(browser, RUN_NOW, count=1)
    browser.script("window.submits = 0; addEventListener('submit', () => window.submits++)")

    click_with_mouse(browser, second_button, count=2)

    assert browser.script("return window.submits") == 0
    assert "The job of the schedule clicks is enqueued." in browser.text(".messagelist")
    with browser.another_page():
        click_with_mouse(browser, RUN_NOW, count=1)
    assert shop.count("django_backwave_action") == actions + 2


def test_click_that_reaches_two_servers_at_once_makes_one_job(browser, shop):
    open_in_admin(browser, shop, f"{PAGE}/change/")
    token = browser.one('[action$="/run_now/"] [name=csrfmiddlewaretoken]').get_attribute("value")
    cookies = "; ".join(f"{each['name']}={each['value']}" for each in browser.driver.get_cookies())
    actions = shop.count("django_backwave_action")

    def send(server):
        form = urlencode({"csrfmiddlewaretoken": token}).encode()
        request = Request(f"{server}admin/{PAGE}/run_now/", form, {"Cookie": cookies})  # noqa: S310
        with build_opener().open(request) as response:
            return response.url

    with shop.second_server() as second, ThreadPoolExecutor(2) as pool:
        assert all(url.endswith("/change/") for url in pool.map(send, [shop.url, second]))

    assert shop.count("django_backwave_action") == actions + 1


def test_pause_acts_after_resume_and_back(browser, shop):
    open_in_admin(browser, shop, f"{PAGE}/change/")
    browser.click('[action$="/pause/"] button')
    browser.click('[action$="/resume/"] button')
    go_back(browser)

    browser.click('[action$="/pause/"] button')

    assert browser.text(".bw-identity").startswith("paused")


def test_back_restores_no_input_over_a_newer_schedule(browser, shop):
    open_in_admin(browser, shop, f"{PAGE}/edit/")
    browser.one("#id_when").clear()
    browser.one("#id_when").send_keys("0 8 29 2 *")
    browser.click(".bw-breadcrumbs a")
    put_schedule(shop, "0 9 29 2 *")

    go_back(browser)
    browser.click("[formaction]")
    browser.click("[name=_save]")

    open_in_admin(browser, shop, f"{PAGE}/edit/")
    assert browser.one("#id_when").get_attribute("value") == "0 9 29 2 *"


def test_only_a_tick_replaces_a_newer_schedule(browser, shop):
    open_in_admin(browser, shop, f"{PAGE}/edit/")
    browser.click("[formaction]")
    put_schedule(shop, "0 9 29 2 *")

    for _ in range(3):
        browser.click("[name=_save]")
        assert "ben changed this schedule" in browser.text(".errorlist")
    screenshot_and_check_width(browser, "53-schedule-conflict")

    browser.one("[name^=replace_]").click()
    browser.click("[name=_save]")
    assert "The schedule is saved" in browser.text(".messagelist")


def test_back_restores_no_input_over_a_newer_limit(browser, shop):
    page = "django_backwave/limit/gateway/change/"
    open_in_admin(browser, shop, page)
    browser.one("#id_at_once").send_keys("7")
    browser.click("[name=_save]")
    try:
        shop.run(f"{IMPORTS}operations.set_limit('gateway', at_once=9, actor='ben')")
        go_back(browser)
        browser.click("[name=_save]")

        open_in_admin(browser, shop, page)
        assert browser.one("#id_at_once").get_attribute("value") == "9"
    finally:  # other tests share the shop
        open_in_admin(browser, shop, page)
        browser.click("[name=_reset]")
