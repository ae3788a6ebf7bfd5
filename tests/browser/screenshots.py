"""`make screenshots`: photographs the example shop's overview into docs/pictures and build/screenshots."""

import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.browser.chromium import SCREENSHOTS, WIDE, chromium
from tests.browser.test_shop import open_in_admin
from tests.example.running import ROOT, running_shop

#: The picture should not show the name of the machine that took it.
RENAME = "document.querySelector('#bw-workers tbody tr:last-child a').textContent = 'web1:4211:9c41d7b2'"


def main(folder):
    with running_shop(folder) as shop, chromium(folder / "profile") as browser:
        open_in_admin(browser, shop, "django_backwave/")
        browser.shoot("overview-empty")
        shop.run("from tests.browser import scenes; scenes.busy_week()")
        browser.wait_for_text("#bw-running", "packing")
        browser.script(RENAME)
        browser.shoot("overview")
        browser.click('[href="?span=week"]')
        browser.script(RENAME)
        with browser.dark():
            browser.shoot("overview-dark")
    for name in ("overview", "overview-dark"):
        shutil.copy(SCREENSHOTS / f"{name}-{WIDE}.png", ROOT / "docs" / "pictures" / f"{name}.png")


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        main(Path(temporary))
