"""What a visitor does in the example shop and its admin."""

from tests.integration.browser.chromium import Browser
from tests.integration.example.shop_process import RunningShop

ORDER, PACK, FAIL = ".choices .primary", "button[name=pack]", "button[name=fail]"
NEWEST = ".card:first-of-type"


def screenshot_and_check_width(browser, name):
    browser.screenshot(name)
    with browser.at_width(360):
        assert browser.overflow() <= 0


def newest_order(browser: Browser) -> str:
    """Return the selector of the order that was placed last."""
    return f"#{browser.one(NEWEST).get_attribute('id')}"


def receipt_selector(order: str) -> str:
    """Return the selector of the job that sends an order's receipt."""
    return f"{order} .receipt"


def parcel_selector(order: str) -> str:
    """Return the selector of the job that packs an order."""
    return f"{order} .parcel"


def place_order(browser: Browser, shop: RunningShop, button: str = ORDER) -> str:
    """Open the shop and place an order; return its selector."""
    browser.open(shop.url)
    browser.click(button)
    return newest_order(browser)


def wait_for_state(browser: Browser, job: str, state: str) -> None:
    """Wait until the page shows a job in a state."""
    browser.wait_for_text(f"{job} .badge:first-child", state)


def log_in(browser: Browser, shop: RunningShop) -> None:
    """Log in where the admin asks for it."""
    if browser.all("#id_username"):
        browser.one("#id_username").send_keys("admin")
        browser.one("#id_password").send_keys(shop.password)
        browser.click("input[type=submit]")


def open_in_admin(browser: Browser, shop: RunningShop, page: str) -> None:
    """Open a page of the admin."""
    browser.open(f"{shop.url}admin/{page}")
    log_in(browser, shop)
