"""Our pages in Django's own admin, and under django-unfold, Jazzmin and Grappelli."""

from contextlib import nullcontext

import pytest
from selenium.webdriver import ActionChains
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.select import Select

from tests.integration.browser import contrast
from tests.integration.browser.support import open_in_admin

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]

#: WCAG asks no contrast of disabled fields, which Grappelli makes pale.
FIELDS = ":is(.bw-job, .bw-typed) :is(input:not([type=checkbox], :disabled), select, textarea)"
JOBS = "job/?state=dead-lettered&job=shop.themed"
THEMES = ["unfold", "jazzmin"]

in_themes = pytest.mark.parametrize("theme", THEMES, indirect=True)


@pytest.fixture(scope="module", autouse=True)
def create_sample_incidents(shop):
    shop.run(
        "from tests.integration.browser.sample_incidents import add_rows_for_each_page; "
        "add_rows_for_each_page()"
    )
    yield
    shop.run("from tests.integration.browser.sample_incidents import clear_each_page; clear_each_page()")


@pytest.fixture(
    scope="module",
    params=["django", *THEMES, "grappelli"],
)
def theme(request):
    return request.param


@pytest.fixture(scope="module")
def themed_admin_url(theme, shop):
    themed = shop.second_server(
        DJANGO_SETTINGS_MODULE="tests.integration.browser.themed_settings", SHOP_THEME=theme
    )
    with nullcontext(shop.url) if theme == "django" else themed as url:
        yield f"{url}admin/django_backwave/"


@pytest.fixture
def open_admin_page(browser, shop, themed_admin_url):
    open_in_admin(browser, shop, "")  # the login holds for every port
    yield lambda page: browser.open(themed_admin_url + page)
    browser.open("about:blank")  # or the overview would ask a server that has ended


def select_rows_and_run_action(browser, action):
    # Jazzmin scrolls smoothly, so the driver would click before the row is in the window.
    browser.script("document.documentElement.style.scrollBehavior = 'auto'")
    browser.one("input.action-select").click()
    Select(browser.one("select[name=action]")).select_by_value(action)
    browser.wait(browser.one("button[name=index]").is_displayed, "the button that runs the action")
    assert browser.script(
        "return document.querySelector('[name=index]').getBoundingClientRect().right < innerWidth"
    )
    browser.click("button[name=index]")


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
def test_the_overview_has_enough_contrast(browser, open_admin_page, dark):
    with browser.dark() if dark else nullcontext():
        open_admin_page("")
        browser.one("body").send_keys(Keys.TAB)

        assert browser.all(".bw-verdict.bw-bad a")
        assert browser.all('#bw-running progress[value="1"]')
        assert contrast.low_contrast_texts(browser, "#bw-overview") == []
        assert contrast.low_contrast_bars(browser) == []
        assert contrast.low_contrast_focus_rings(browser, "#bw-overview a, #bw-refresh") == []


@pytest.mark.parametrize("theme", ["django", "grappelli"], indirect=True)
def test_buttons_keep_their_size_and_contrast_also_under_the_pointer(browser, open_admin_page):
    open_admin_page(JOBS)
    browser.click("#result_list tbody th a")
    buttons = [each for each in browser.all(".bw-job .button") if each.is_displayed()]

    assert "Requeue job" in [each.text for each in buttons]
    for button in buttons:
        ActionChains(browser.driver, duration=0).move_to_element(button).perform()
        assert button.get_property("scrollWidth") <= button.get_property("clientWidth")
        assert (
            contrast.low_contrast_elements(browser, ".bw-job .button", "contrast(style.color, each)", 4.5)
            == []
        )


def test_a_schedules_times_and_buttons_are_on_a_phones_screen(browser, open_admin_page):
    with browser.at_width(390):
        open_admin_page("schedule/")
        for part in ("time", ".button"):
            boxes = [each.rect for each in browser.all(f".bw-schedules {part}")]
            assert 0 < max(box["x"] + box["width"] for box in boxes) <= 390


@in_themes
def test_ticked_jobs_can_be_changed_even_on_a_phone(browser, open_admin_page):
    open_admin_page(JOBS)
    before = len(browser.all("input.action-select"))

    with browser.at_width(390):
        select_rows_and_run_action(browser, "requeue_selected")

    browser.wait_for_text("body", "1 requeued")
    assert len(browser.all("input.action-select")) == before - 1


@in_themes
def test_delete_confirmation_names_the_schedule(browser, open_admin_page):
    open_admin_page("schedule/?q=themed")
    browser.click(".bw-schedules tbody th a")
    browser.click("a.bw-danger")

    assert "themed-report" in " ".join(each.text for each in browser.all("h1, h2"))


@in_themes
def test_fields_can_be_seen_and_filters_used(browser, open_admin_page, theme):
    open_admin_page("schedule/add/")
    assert contrast.low_contrast_borders(browser, FIELDS) == []

    open_admin_page(JOBS)
    assert "Search jobs" in browser.text(".bw-search-label")
    if theme == "unfold":
        browser.one(".filter-open-button").click()
    field = browser.one("input[type=search][name=error]")
    browser.wait(field.is_displayed, "the filter")
    with browser.another_page():
        field.send_keys("Rare", Keys.ENTER)

    assert len(browser.all("input.action-select")) == 1


#: Each page: its address, and what is clicked from there.
PAGES = {
    "overview": [""],
    "job-charts": ["?span=month&job=shop.themed"],
    "workers": ["worker/"],
    "jobs": [JOBS],
    "dead-job": [JOBS, "#result_list tbody th a"],
    "ready-job": ["job/?state=ready&job=shop.themed", "#result_list tbody th a"],
    "workflow": ["job/?state=waiting&job=shop.themed", "#result_list tbody th a"],
    "discard": [JOBS, "#result_list tbody th a", '.bw-head a[href*="/discard/"]'],
    "discard-all": ["job/matching/discard/?job=shop.themed"],
    "queues": ["pause/"],
    "schedules": ["schedule/"],
    "schedule": ["schedule/?q=themed", ".bw-schedules tbody th a"],
    "schedule-form": ["schedule/?q=themed", ".bw-schedules tbody th a", 'a[href$="/edit/"]'],
    "limits": ["limit/"],
    "limit": ["limit/", ".bw-scroll tbody a"],
    "sequences": ["outgoing/"],
}


def assert_readable(browser, theme):
    assert any(each.text for each in browser.all("h1"))
    if theme != "django" and browser.all(".bw-job"):  # Django's own colours are not ours to change
        assert contrast.low_contrast_texts(browser, ".bw-job") == []
    if theme != "django" and any(each.is_displayed() for each in browser.all(FIELDS)):
        assert contrast.low_contrast_borders(browser, FIELDS) == []


@pytest.mark.parametrize("page", PAGES)
def test_each_page_can_be_read_in_the_dark_and_on_a_phone(browser, open_admin_page, theme, page):
    address, *links = PAGES[page]
    open_admin_page(address)
    for link in links:
        browser.click(link)
    browser.script("document.querySelector('.bw-operate')?.setAttribute('open', '')")
    assert_readable(browser, theme)
    light = browser.one("body").value_of_css_property("background-color")

    with browser.dark(), browser.at_width(390):
        browser.driver.refresh()
        assert browser.one("body").value_of_css_property("background-color") != light
        assert_readable(browser, theme)
        assert browser.overflow() <= 0


@pytest.mark.parametrize("page", ["ready-job", "jobs", "schedules", "discard-all"])
def test_second_click_of_a_double_click_submits_no_form(browser, open_admin_page, page):
    address, *links = PAGES[page]
    open_admin_page(address)
    for link in links:
        browser.click(link)

    submitted = browser.script("""
        const button = document.querySelector("form[method=post i] [type=submit]"), submitted = [];
        for (const detail of [0, 1, 2, 3]) {
          button.form.noValidate = true;
          button.form.onsubmit = () => { submitted.push(detail); return false; };
          button.dispatchEvent(new MouseEvent("click", { detail, bubbles: true, cancelable: true }));
        }
        return submitted;
    """)

    assert submitted == [0, 1]


def test_breadcrumbs_stand_on_one_line(browser, open_admin_page, theme):
    open_admin_page("pause/")

    lines = {each.location["y"] for each in browser.all(".bw-breadcrumbs li")}

    assert len(lines) == (0 if theme == "unfold" else 1)  # Unfold shows its own in the header
