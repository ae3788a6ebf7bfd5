"""An operator's way between the sites of the shards."""

import pytest

from django_backwave.admin.common.databases import MAX_EXPANDED_LINKS
from tests.integration.browser import contrast
from tests.integration.browser.support import open_in_admin

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]


@pytest.mark.parametrize(
    ("theme", "shards"),
    [
        ("", MAX_EXPANDED_LINKS),  # with the main admin, the fewest whose links are folded away
        ("unfold", MAX_EXPANDED_LINKS),
        ("jazzmin", MAX_EXPANDED_LINKS),
        ("", 50),
    ],
)
def test_operator_can_switch_between_shard_sites_and_log_out(browser, shop, theme, shards):
    open_in_admin(browser, shop, "")  # the login holds for every port
    with shop.second_server(
        DJANGO_SETTINGS_MODULE="tests.integration.browser.sharded_settings",
        SHOP_THEME=theme,
        SHOP_SHARDS=str(shards),
    ) as url:
        browser.open(f"{url}admin/django_backwave/")
        browser.screenshot(f"shards-{theme}-overview")
        browser.open(f"{url}admin/django_backwave/job/")
        browser.one(".bw-databases summary").click()
        browser.click('.bw-databases a[href*="/shard7/"]')

        assert browser.text(".bw-databases strong") == "Database: shard7"
        browser.one(".bw-databases summary").click()
        assert contrast.low_contrast_texts(browser, ".bw-databases") == []
        with browser.dark():
            browser.open(f"{url}admin-jobs/shard7/django_backwave/job/")
            browser.one(".bw-databases summary").click()
            assert contrast.low_contrast_texts(browser, ".bw-databases") == []
            browser.screenshot(f"shards-{theme}-jobs")

        browser.click('.bw-databases a[href*="/empty/"]')
        assert "backwave_doctor --database empty" in browser.text("#content-main")
        browser.screenshot(f"shards-{theme}-unavailable")
        assert [text for text in browser.complaints() if "503" not in text] == []

        if not theme:
            browser.click("#logout-form button")
            assert "Logged out" in browser.text("#content")
        browser.open("about:blank")
