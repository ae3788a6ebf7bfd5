"""A likely mistake is logged once, and in tests it is a Python warning each time."""

import warnings

import pytest

from django_backwave import mistakes
from django_backwave.exceptions import LikelyMistake

pytestmark = pytest.mark.not_on("postgres", "mysql")


def test_production_logs_each_mistake_once(monkeypatch, caplog):
    monkeypatch.setattr(mistakes, "in_tests", False)

    for about in (1, 2, 1):
        mistakes.warn("failed_key", "shop.jobs.my sync", f"Job {about} has failed.", about=about)

    assert caplog.messages == [
        'action=likely_mistake kind=failed_key name="shop.jobs.my sync": Job 1 has failed.',
        'action=likely_mistake kind=failed_key name="shop.jobs.my sync": Job 2 has failed.',
    ]


def test_each_test_is_warned_at_its_own_line():
    with warnings.catch_warnings(record=True, action="always") as caught:
        for _ in range(2):
            mistakes.warn("kind", "name", "Text.")

    assert [(each.category, each.filename) for each in caught] == [(LikelyMistake, __file__)] * 2


def test_a_workers_own_thread_only_logs(caplog):
    with warnings.catch_warnings(action="error"):
        mistakes.log("kind", "", "Text.")

    assert caplog.messages == ["action=likely_mistake kind=kind name=-: Text."]


def test_what_is_remembered_is_bounded(caplog):
    mistakes.logged.update(range(10_000))

    mistakes.log("kind", "name", "Text.")

    assert len(mistakes.logged) == 1
