"""`make check` notices a name that a test patches and the package has lost."""

import pytest

from tests.support.check_patched_names import problems

IMPORTS = """\
import django_backwave.worker.poller as poller
from django_backwave.core.driver import driver
"""


@pytest.mark.parametrize(
    ("code", "name"),
    [
        ('mock.patch("django_backwave.core.driver.driver.{}")', "BATCH_SIZE"),
        ('patch("django_backwave.{}")', "job"),
        ('monkeypatch.setattr("django_backwave.store.{}.settle", None)', "settle"),
        ('CASES = [("django_backwave.store.settle.settle.{}", None)]', "complete_atomic_job"),
        ('mock.patch.object(driver.Driver, "{}")', "step"),
        ('monkeypatch.setattr(poller, "{}", 1)', "MAX_WAIT_SECONDS"),
        ("driver.{} = 1", "BATCH_SIZE"),
        ("driver.LINGER_SECONDS = driver.{} = 1", "BATCH_SIZE"),
    ],
)
def test_missing_patch_target_is_reported_with_its_line(code, name):
    [(line, text)] = problems(IMPORTS + code.format("gone"))

    assert (line, ".gone" in text) == (3, True)
    assert problems(IMPORTS + code.format(name)) == []


def test_patch_target_built_with_an_f_string_is_rejected():
    [(_, text)] = problems('monkeypatch.setattr(f"django_backwave.store.{target}", None)')

    assert "Write each path whole" in text


@pytest.mark.parametrize(
    "code",
    [
        'BACKWAVE = {"AROUND": ["django_backwave.contrib.gone"]}  # no such name',
        'mock.patch.object(driver, "NEW", create=True)',
        'monkeypatch.setattr(driver, "NEW", 1, raising=False)',
        'SILENCED_SYSTEM_CHECKS = ["django_backwave.W001"]',
        "def test():\n    from django_backwave.core import states as driver\n    driver.READY = 1",
    ],
)
def test_targets_that_need_not_exist_are_not_reported(code):
    assert problems(IMPORTS + code) == []
