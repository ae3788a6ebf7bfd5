"""What only a browser shows of the admin: one filter form, widths, colours and text direction."""

from urllib.parse import parse_qs, urlsplit

import pytest
from selenium.webdriver.common.by import By

from tests.integration.browser.support import (
    log_in,
    open_in_admin,
    place_order,
    receipt_selector,
    wait_for_state,
)
from tests.integration.example.shop_process import running_shop
from tests.support.processes import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]


#: Returns the elements whose content is cut off, scrolls sideways or spills. `.bw-line` is cut on purpose.
FIND_OVERFLOWS = """
return [...document.querySelectorAll("#content :not(svg *, .bw-line, .bw-aloud, .visually-hidden)")]
  .filter((each) => each.clientWidth && each.scrollWidth > each.clientWidth + 2)
  .map((each) => `${each.tagName}.${each.className} in #${each.closest("[id]").id}`);
"""

LONG_TAG = "OutstandingInvoiceReconciliationProviderUnavailabl"

#: Each page is an address, and then the texts of the links that lead from there to the page.
PAGES_WITH_LONG_NAMES = [
    *([model] for model in ("", "job/", "action/", "key/", "lease/", "worker/", "limit/", "pause/")),
    *([model] for model in ("schedule/", "outgoing/", "limit/gateway/change/")),
    ["job/matching/cancel/?name=accounting"],
    ["job/?state=dead-lettered&name=accounting", "…"],
    ["job/?state=dead-lettered&name=accounting", "…", "Discard job"],
    ["job/?state=cancelled&name=accounting", "…"],
    ["job/?state=running&name=accounting", "…"],
    [f"job/?tag={LONG_TAG}", "…"],
    [f"job/?tag={LONG_TAG}", "…", "Enqueue a copy"],
    ["worker/", "workeraccounting"],
    ["schedule/", "accounting_"],
]


@pytest.fixture(scope="module")
def shop_with_long_names(tmp_path_factory):
    with running_shop(tmp_path_factory.mktemp("long-names")) as shop:
        shop.run(
            "from tests.integration.browser.sample_incidents import *; add_busy_week(); add_long_names()"
        )
        yield shop


def get_css_property(browser, css, name):
    return browser.one(css).value_of_css_property(name)


def wait_for_job_to_finish(browser, shop, job):
    """Wait for a job, so that the next test doesn't see it end."""
    browser.open(shop.url)
    wait_for_state(browser, job, "succeeded")


def test_several_filters_are_sent_together(browser, shop):
    open_in_admin(browser, shop, "django_backwave/job/")
    assert not browser.one("[name=since]").is_displayed()
    browser.one(".bw-more-filters summary").click()
    for name, text in {"state": "ready", "queue": "mail", "name": "receipt", "since": "2026-03-01"}.items():
        browser.one(f".bw-typed [name={name}]").send_keys(text)

    with browser.another_page():
        browser.click(".bw-typed button")

    sent = parse_qs(urlsplit(browser.driver.current_url).query)
    assert sent == {"state": ["ready"], "queue": ["mail"], "name": ["receipt"], "since": ["2026-03-01"]}
    assert browser.one("[type=search][name=since]").is_displayed()


def test_the_lists_fit_beside_their_filters(browser, shop):
    with shop.slow_gateway():
        job = receipt_selector(place_order(browser, shop))
        wait_for_state(browser, job, "running")
        for page in ("job", "lease"):
            open_in_admin(browser, shop, f"django_backwave/{page}/")
            browser.screenshot(f"40-admin-{page}s")
            with browser.at_width(1300):
                table = browser.one(".results")
                assert table.get_property("scrollWidth") <= table.get_property("clientWidth"), page
    wait_for_job_to_finish(browser, shop, job)


@pytest.mark.parametrize("page", ["pause", "schedule"])
@pytest.mark.parametrize("width", [390, 800, 1024, 1280])
def test_a_rows_buttons_are_in_view_without_scrolling_sideways(browser, shop, page, width):
    open_in_admin(browser, shop, f"django_backwave/{page}/")

    with browser.at_width(width):
        edge = browser.one(".bw-scroll").rect
        buttons = [each.rect for each in browser.all(".bw-scroll button")]

    assert buttons
    assert max(each["x"] + each["width"] for each in buttons) <= min(width, edge["x"] + edge["width"])


@pytest.mark.parametrize("route", PAGES_WITH_LONG_NAMES, ids=" > ".join)
def test_long_names_cut_nothing_off_and_push_nothing_out_of_sight(browser, shop_with_long_names, route):
    address, *links = route
    with browser.holding_refreshes():
        open_in_admin(browser, shop_with_long_names, f"django_backwave/{address}")
        for text in links:
            with browser.another_page():
                browser.one("#content").find_element(By.PARTIAL_LINK_TEXT, text).click()

    for width in (390, 1024, 1440):
        with browser.at_width(width):
            assert browser.overflow() <= 0, width
            assert browser.script(FIND_OVERFLOWS) == [], width


def test_a_jobs_form_fits_and_keeps_its_labels_after_a_conflict(browser, shop_with_long_names):
    shop, imports = shop_with_long_names, "from tests.integration.browser.sample_incidents import *"
    options = "queue_name='contested', run_after=timezone.now() + timedelta(days=1)"
    shop.run(f"{imports}; jobs.count_pieces_sold.using({options}).enqueue('lamp')")
    with browser.holding_refreshes():
        open_in_admin(browser, shop, "django_backwave/job/?queue=contested")
        browser.click('#result_list a[href*="/change/"]')
        shop.run(f"{imports}; Job.objects.filter(queue='contested').update(priority=7, queue=LONG_QUEUE)")
        browser.one(".bw-operate summary").click()
        browser.one("#bw-queue").send_keys("2")
        browser.click('[action*="/move/"] button')
    assert "Replace the queue" in browser.text(".bw-operate")

    for width in (390, 1024, 1440):
        with browser.at_width(width):
            assert browser.overflow() <= 0, width
            assert browser.script(FIND_OVERFLOWS) == [], width
            for field in ("bw-due", "bw-priority", "bw-queue"):
                label, box = browser.one(f"[for={field}]").rect, browser.one(f"#{field}").rect
                assert box["y"] < label["y"] + label["height"] / 2 < box["y"] + box["height"], (width, field)


def test_a_jobs_page_keeps_its_message_when_it_follows_the_job(browser, shop):
    with browser.holding_refreshes(), shop.slow_gateway():
        job = receipt_selector(place_order(browser, shop))
        wait_for_state(browser, job, "running")
        browser.open(browser.one(f"{job} .more a").get_attribute("href"))
        log_in(browser, shop)
        browser.click(".bw-danger")
        message = browser.text(".messagelist")
        assert "running" in browser.text(".bw-identity")

    def has_followed():
        browser.script("return window.tick.call()")
        return "running" not in browser.text(".bw-identity")

    browser.wait(has_followed, "the job's end")
    assert [each.text for each in browser.all(".messagelist")] == [message]


def test_custom_pages_use_the_admins_breadcrumb_and_table_styles(browser, shop):
    looks = set()
    for page in ("job/", "job/matching/cancel/", "pause/"):
        open_in_admin(browser, shop, f"django_backwave/{page}")
        looks.add(
            (
                get_css_property(browser, ".breadcrumbs", "background-color"),
                get_css_property(browser, ".breadcrumbs a", "color"),
            )
        )

    assert len(looks) == 1
    assert get_css_property(browser, ".bw-scroll td:last-child", "display") == "table-cell"
    browser.screenshot("41-admin-queues")


def test_json_and_dates_stay_left_to_right_on_rtl_pages(browser, shop):
    order = place_order(browser, shop)
    wait_for_state(browser, receipt_selector(order), "succeeded")
    browser.open(browser.one(f"{receipt_selector(order)} .more a").get_attribute("href"))
    log_in(browser, shop)
    browser.screenshot("42-admin-job")

    browser.script("document.dir = 'rtl'")

    assert [get_css_property(browser, css, "direction") for css in (".bw-next", ".bw-pre", "time")] == [
        "rtl",
        "ltr",
        "ltr",
    ]


def test_a_paused_job_says_so_and_is_resumed_from_its_page(browser, shop):
    open_in_admin(browser, shop, "django_backwave/pause/")
    heard = shop.said.count("The queue receipts has been paused")
    browser.click('form:has([name="target"][value="receipts"]) button')
    wait_until(lambda: shop.said.count("The queue receipts has been paused") > heard, what="the pause")
    job = receipt_selector(place_order(browser, shop))
    browser.open(browser.one(f"{job} .more a").get_attribute("href"))
    page = browser.driver.current_url
    browser.screenshot("43-admin-why")

    with browser.another_page():
        browser.click('[data-code="queue-paused"] button')

    assert browser.driver.current_url == page
    assert not browser.all('[data-code="queue-paused"]')
    wait_for_job_to_finish(browser, shop, job)
