"""A likely mistake is logged once, and in tests it is a Python warning each time."""

import warnings

from django_backwave import mistakes
from django_backwave.exceptions import LikelyMistake


def test_production_logs_each_mistake_once(monkeypatch, caplog):
    monkeypatch.setattr(mistakes, "in_tests", False)

    for about in (1, 2, 1):
        mistakes.warn("failed_key", "shop.jobs.my sync", f"Job {about} has failed.", about=about)

    assert caplog.messages == [
        'action=likely_mistake kind=failed_key name="shop.jobs.my sync": Job 1 has failed.',
        'action=likely_mistake kind=failed_key name="shop.jobs.my sync": Job 2 has failed.',
    ]


def test_warn_in_tests_emits_a_warning_each_time_at_the_caller():
    with warnings.catch_warnings(record=True, action="always") as caught:
        for _ in range(2):
            mistakes.warn("kind", "name", "Text.")

    assert [(each.category, each.filename) for each in caught] == [(LikelyMistake, __file__)] * 2


def test_mistakes_log_logs_without_a_python_warning(caplog):
    with warnings.catch_warnings(action="error"):
        mistakes.log("kind", "", "Text.")

    assert caplog.messages == ["action=likely_mistake kind=kind name=-: Text."]


def test_set_of_logged_mistakes_is_cleared_when_full(caplog):
    mistakes.logged.update(range(10_000))

    mistakes.log("kind", "name", "Text.")

    assert len(mistakes.logged) == 1
