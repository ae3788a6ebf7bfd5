"""The page of problems has every id that the package prints, and no other."""

from __future__ import annotations

import re

from django_backwave.monitoring.doctor import CheckLimits
from django_backwave.monitoring.doctor.run_checks import all_check_groups
from django_backwave.monitoring.rules import RULES
from django_backwave.why_messages import REASON_TEMPLATES
from tests.docs.code_blocks import DOCS, ROOT

PAGE = (DOCS / "problems.md").read_text()


def find_in_source(pattern: str, files: str = "**/*.py") -> set[str]:
    """Return what a pattern finds in the package's source."""
    sources = (ROOT / "django_backwave").glob(files)
    return {found for source in sources for found in re.findall(pattern, source.read_text())}


def page_section(heading: str) -> str:
    return PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def backticked_names(text: str) -> list[str]:
    return re.findall(r"`([^`]+)`", text)


def documented_ids(heading: str) -> list[str]:
    """Return the ids with which the items of a section's lists begin, sorted, and with any repeats."""
    return sorted(
        backticked_names(
            " ".join(re.findall(r"^- ((?:`[^`]+`(?:, )?)+):", page_section(heading), re.MULTILINE))
        )
    )


def documented_alert_rules() -> dict[str, tuple[list[str], list[str]]]:
    """Return the doctor's names and the thresholds that the table gives for each rule."""
    rows = [
        line.split("|") for line in page_section("What needs attention").splitlines() if line[:3] == "| `"
    ]
    return {
        name: (backticked_names(check), backticked_names(last))
        for _, names, check, _, last, _ in rows
        for name in backticked_names(names)
    }


def test_every_rule_has_its_row_with_the_doctors_name_and_its_threshold() -> None:
    spelt = {"notice": [], "no_worker": [], "max_due": ["--max-due"]}
    expected = {
        name: ([rule.check] if rule.check else [], spelt.get(rule.threshold, [rule.threshold]))
        for name, rule in RULES.items()
    }
    [away] = find_in_source(r'rule or "([a-z-]+)"', "alerts/*.py")

    assert documented_alert_rules() == expected | {away: (["other-databases"], [])}


def test_every_code_of_why_has_its_entry() -> None:
    assert documented_ids("Why a job waits") == sorted({key.partition("/")[0] for key in REASON_TEMPLATES})


def test_every_system_check_has_its_entry() -> None:
    named = set(find_in_source(r'"(django_backwave\.[EWI]\d+)"'))

    assert documented_ids("System checks") == sorted(named)


def test_every_check_of_the_doctor_has_its_entry_or_is_a_rule() -> None:
    checks = {
        check
        for group in all_check_groups(None, [], CheckLimits(), "default", None)
        for check in group.checks
    }
    checks |= find_in_source(r'Group\(\("([a-z-]+)",\)', "monitoring/doctor/diagnosis.py")
    checks |= find_in_source(r'check="([a-z-]+)"', "monitoring/doctor/encryption_keys.py")
    checks |= find_in_source(r'_result\("([a-z-]+)"', "monitoring/doctor/bridge_checks.py")
    of_rules = {check for names, _ in documented_alert_rules().values() for check in names}

    assert documented_ids("The doctor") == sorted(checks - of_rules)


def test_every_log_line_has_its_entry() -> None:
    actions = find_in_source(r'"action=(\w+)') | find_in_source(
        r'LimitOverrideWarning\(\s*"(\w+)"', "operations/*.py"
    )

    assert documented_ids("Log lines") == sorted(f"action={action}" for action in actions)


def test_every_note_of_a_log_line_is_explained() -> None:
    notes = find_in_source(r' (note=\w+)"')

    assert set(re.findall(r"`(note=\w+)`", PAGE)) == notes


def test_every_likely_mistake_has_its_entry() -> None:
    kinds = find_in_source(r'\b(?:mistakes\.warn|mistakes\.log|_warn_or_raise_invalid_shard)\(\s*"(\w+)"')

    assert documented_ids("Likely mistakes") == sorted(f"kind={kind}" for kind in kinds)
