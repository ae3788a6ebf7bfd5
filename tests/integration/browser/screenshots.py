"""Photographs the example shop's admin into docs/pictures and build/screenshots.

python -m tests.integration.browser.screenshots
"""

import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.integration.browser.chromium import SCREENSHOTS, WIDE, chromium
from tests.integration.browser.support import open_in_admin, place_order, receipt_selector
from tests.integration.example.shop_process import ROOT, running_shop

#: The picture should not show the name of the machine that took it.
RENAME = "document.querySelector('#bw-workers tbody tr:last-child a').textContent = 'web1:4211:9c41d7b2'"


def main(folder):
    with running_shop(folder) as shop, chromium(folder / "profile") as browser:
        open_in_admin(browser, shop, "django_backwave/")
        browser.screenshot("overview-empty")
        shop.run("from tests.integration.browser.sample_incidents import add_busy_week; add_busy_week()")
        browser.wait_for_text("#bw-running", "packing")
        browser.script(RENAME)
        browser.screenshot("overview")
        with browser.dark():
            browser.click('[href="?span=week"]')
            browser.script(RENAME)
            browser.screenshot("overview-dark")
        open_in_admin(browser, shop, "django_backwave/pause/")
        browser.click('form:has([name="target"][value="receipts"]) button')
        browser.wait(lambda: "queues=receipts" in shop.said, "the worker knows the pause")
        browser.click(f"{receipt_selector(place_order(browser, shop))} .more a")
        browser.screenshot("admin-job")
    for name in ("overview", "overview-dark", "admin-job"):
        shutil.copy(SCREENSHOTS / f"{name}-{WIDE}.png", ROOT / "docs" / "pictures" / f"{name}.png")


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        main(Path(temporary))
