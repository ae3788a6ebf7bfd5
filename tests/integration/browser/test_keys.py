"""Keys in the admin: a job is found by its key and run again, and the keys are looked at."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from tests.integration.browser.chromium import NARROWEST, Browser
from tests.integration.browser.support import (
    log_in,
    open_in_admin,
    place_order,
    receipt_selector,
    wait_for_state,
)
from tests.integration.example.shop_process import RunningShop

# Once is enough: the shop has a database of its own.
pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]


def run_again(browser: Browser) -> None:
    """Press the button on a job's page, and answer its question."""
    for button in ("a[href*=run_again]", "#content-main form button"):
        with browser.another_page():
            browser.click(button)


def finished_keyed_job_url(browser: Browser, shop: RunningShop, key: str) -> str:
    """Place an order, give the job of its receipt a key, and return the address of that job's page."""
    order = place_order(browser, shop)
    wait_for_state(browser, receipt_selector(order), "succeeded")
    address = str(browser.one(f"{receipt_selector(order)} .more a").get_attribute("href"))
    job = address.rstrip("/").split("/")[-2]
    with closing(sqlite3.connect(shop.folder / "shop.sqlite3", timeout=20)) as connection, connection:
        connection.execute(
            "UPDATE django_backwave_job SET key = ?, generation = 1 WHERE id = ?",
            (key, job.replace("-", "")),
        )
    return address


def test_run_again_button_runs_a_second_generation_of_a_finished_job(
    browser: Browser, shop: RunningShop
) -> None:
    address = finished_keyed_job_url(browser, shop, "receipt:7")
    browser.open(address)
    log_in(browser, shop)
    assert "receipt:7" in browser.text("[aria-labelledby=bw-key]")
    browser.screenshot("30-admin-job-with-key")

    run_again(browser)

    assert "enqueued as generation 2" in browser.text(".messagelist")
    assert "this job" in browser.text(".bw-here")
    assert "run again" in browser.text("[aria-labelledby=bw-actions]")
    browser.screenshot("31-admin-job-run-again")
    with browser.another_page():
        browser.click(".messagelist a")
    assert browser.text(".bw-here").startswith("2")

    def has_succeeded() -> bool:
        browser.open(browser.driver.current_url)
        return "succeeded" in browser.text(".bw-identity")

    browser.wait(has_succeeded, "the second generation has succeeded")
    browser.screenshot("32-admin-second-generation")


def test_generations_are_found_by_their_key(browser: Browser, shop: RunningShop) -> None:
    browser.open(finished_keyed_job_url(browser, shop, "receipt:<8> & Co"))
    log_in(browser, shop)
    run_again(browser)

    open_in_admin(browser, shop, "django_backwave/job/")
    browser.one(".bw-more-filters summary").click()
    browser.one(".bw-typed input[name=key]").send_keys("receipt:<8> & Co")
    with browser.another_page():
        browser.script("document.querySelector('.bw-typed input[name=key]').form.requestSubmit()")

    assert len(browser.all("#result_list tbody tr")) == 2
    below = [each.text for each in browser.all(".field-short_id .bw-below")]
    assert below == ["generation 2"]
    browser.screenshot("33-admin-jobs-of-a-key")


def test_longest_key_fits_the_job_page_and_key_list_in_a_narrow_window(
    browser: Browser, shop: RunningShop
) -> None:
    address = finished_keyed_job_url(browser, shop, "k" * 255)
    browser.open(address)
    log_in(browser, shop)
    run_again(browser)
    with browser.at_width(NARROWEST):
        assert browser.overflow() <= 0

    open_in_admin(browser, shop, "django_backwave/key/")
    assert "k" * 255 in browser.text("#result_list")
    assert "forever" in browser.text("#result_list")
    browser.screenshot("34-admin-keys")
    with browser.at_width(NARROWEST):
        assert browser.overflow() <= 0
    with browser.dark():
        browser.open(address)
        browser.screenshot("35-admin-job-with-key-dark")
