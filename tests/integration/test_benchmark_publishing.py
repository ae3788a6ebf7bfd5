"""`--publish` replaces the measured sections, and each section stays true to its own run."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from benchmarks import report
from benchmarks.measures import drain
from benchmarks.merge_reports import SETUP_TITLE, merge_sections
from benchmarks.ratio_notes import RATIO_NOTES
from benchmarks.run_facts import (
    DATE,
    DIFFERENCES_PREFIX,
    Facts,
    collect_facts,
    extract_differences,
    insert_differences,
    parse_table,
)
from benchmarks.takeaways import TAKEAWAYS

SECTION = "What it is.\n\nMeasured with `--rounds 3`.\n\nWhat it means."


@pytest.fixture
def copied_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Let `publish()` write to copies of the real pages."""
    copies = {Path(shutil.copy(page, tmp_path)): titles for page, titles in report.TITLES_BY_PAGE.items()}
    monkeypatch.setattr(report, "TITLES_BY_PAGE", copies)
    monkeypatch.setattr(report, "SETUP_PAGE", tmp_path / report.SETUP_PAGE.name)
    monkeypatch.setattr(report, "RESULTS_FILE", tmp_path / "results.json")
    return list(copies)


def published_texts_and_facts() -> dict[str, tuple[str, Facts]]:
    sections = report.read_published_sections()
    setup = parse_table(sections.pop(SETUP_TITLE))
    return {title: extract_differences(text, setup) for title, text in sections.items()}


def measured_with(*titles: str, load: str = "0.1", **versions: str) -> dict[str, tuple[str, Facts]]:
    metadata = {"machine": {"processor": "Fast, 2 GHz", "load before": load}, "versions": versions}
    return dict.fromkeys(titles, (SECTION, collect_facts(metadata, "2026-11-30")))


def differences_by_title(sections: dict[str, str]) -> dict[str, str]:
    return {
        title: line.removeprefix(f"{DIFFERENCES_PREFIX} ")
        for title, text in sections.items()
        for line in text.splitlines()
        if line.startswith(DIFFERENCES_PREFIX)
    }


def save_last_run(**results: list[dict[str, object]]) -> None:
    measures = {
        name: {"date": "2099-01-01", "sizes": {"rounds": 3}, "results": found, "notes": []}
        for name, found in results.items()
    }
    facts = {"versions": {"django_backwave": "99.0 (abc)"}}
    report.RESULTS_FILE.write_text(json.dumps({"facts": facts, "measures": measures}))


def drain_results(*names: str) -> list[dict[str, object]]:
    run = {"round": 0, "rate": 5.0, "memory": [50.0], "jobs": 20}
    return [run | {"contestant": name} | variant._asdict() for name in names for variant in drain.VARIANTS]


WORK_RESULTS = [{"case": "plain job", "floor": None, "round": 0, "rate": 5.0}]


@pytest.mark.parametrize(
    ("name", "results"),
    [
        ("mariadb", []),
        ("mariadb", [{"case": "4 jobs", "floor": "bare loop", "round": 0, "error": "failed"}]),
        ("drain", [each for each in drain_results("django_backwave") if each["settings"] == drain.TUNED]),
    ],
    ids=["no server", "every run failed", "one of two tables is missing"],
)
def test_publishing_keeps_a_table_that_the_last_run_could_not_measure(copied_pages, capsys, name, results):
    save_last_run(work=WORK_RESULTS, **{name: results})
    before = published_texts_and_facts()

    report.publish()

    after = published_texts_and_facts()
    assert {title for title in before if after[title] != before[title]} == {"Work"}
    assert f"{report.TITLES[name]} stays as it is" in capsys.readouterr().err


def test_publishing_fails_if_the_last_run_measured_nothing(copied_pages):
    save_last_run(mariadb=[])
    before = [page.read_text() for page in copied_pages]

    with pytest.raises(SystemExit, match="Nothing was published"):
        report.publish()

    assert [page.read_text() for page in copied_pages] == before


def test_publishing_adds_a_section_that_the_pages_lack(copied_pages):
    sections = report.read_published_sections()
    del sections["Work"]
    report.write_published_sections(sections)
    save_last_run(work=WORK_RESULTS)

    report.publish()

    assert "| plain job | 5 |" in report.read_published_sections()["Work"]


def test_publishing_some_sections_keeps_the_text_and_facts_of_all_others(copied_pages: list[Path]) -> None:
    save_last_run(drain=drain_results("django_backwave", "pgqueuer"), work=WORK_RESULTS)
    before = published_texts_and_facts()

    report.publish()

    after = published_texts_and_facts()
    assert list(after) == list(before)
    assert {title for title in after if after[title] != before[title]} == {"Drain", "Work"}
    line = f"`--rounds 3`.\n{DIFFERENCES_PREFIX} on 2099-01-01 with django-backwave 99.0 (abc).\n"
    assert [page.read_text().count(line) for page in copied_pages] == [1, 1]
    assert [page.read_text().count(f"## {SETUP_TITLE}\n") for page in copied_pages] == [1, 0]


def test_the_published_pages_are_as_the_generator_writes_them(copied_pages: list[Path]) -> None:
    before = [page.read_text() for page in copied_pages]

    report.write_published_sections(merge_sections(report.read_published_sections(), {}))

    assert [page.read_text() for page in copied_pages] == before


def test_a_section_names_only_the_facts_that_differ_from_the_setup() -> None:
    first = merge_sections({}, measured_with("Drain", "Work", "Memory", ours="1", oban="7", celery="5"))

    second = merge_sections(first, measured_with("Drain", load="0.9", ours="2", oban="7"))

    assert differences_by_title(first) == {}
    assert differences_by_title(second) == {"Drain": "with ours 2."}
    assert second[SETUP_TITLE] == first[SETUP_TITLE]


def test_the_setup_changes_once_most_sections_are_measured_again() -> None:
    sections = merge_sections({}, measured_with("Drain", "Work", "Memory", ours="1", oban="7"))

    for title in ("Drain", "Work"):
        sections = merge_sections(sections, measured_with(title, ours="2"))

    assert "| Packages | ours 2; oban 7 |" in sections[SETUP_TITLE]
    assert differences_by_title(sections) == {"Memory": "with ours 1."}
    assert differences_by_title(merge_sections(sections, measured_with("Memory", ours="2"))) == {}


@pytest.mark.parametrize(("rounds", "has_note"), [(1, True), (3, False)])
def test_a_section_says_if_it_has_only_one_round(rounds: int, has_note: bool) -> None:
    section = report.render_measure("work", {"sizes": {"rounds": rounds}, "results": [], "notes": []})

    assert (report.SINGLE_ROUND_NOTE in section) == has_note


@pytest.mark.parametrize("date", ["2026-11-30", "2026-12-01"])
@pytest.mark.parametrize("version", ["1", "2 (abc, with edits and more)"])
def test_the_sentence_about_a_different_run_is_read_back(date: str, version: str) -> None:
    setup = {DATE: "2026-11-30", ("versions", "ours"): "1", ("versions", "oban"): "1"}
    facts = dict.fromkeys(setup, version) | {DATE: date}

    assert extract_differences(insert_differences(SECTION, facts, setup), setup) == (SECTION, facts)


@pytest.mark.parametrize(
    "name", [name for name, title in report.TITLES.items() if title in report.read_published_sections()]
)
def test_a_published_section_has_the_generators_explanations(name: str) -> None:
    section = report.read_published_sections()[report.TITLES[name]]

    assert section.endswith(TAKEAWAYS[name])
    if name in RATIO_NOTES:
        assert f"|\n\n{RATIO_NOTES[name]}\n" in section


def test_a_new_section_has_our_published_name_and_explains_its_ratios(monkeypatch) -> None:
    monkeypatch.setitem(RATIO_NOTES, "arrival", "Less is better.")
    results = [{"case": name, "round": 0, "p50": 5.0} for name in ("django_backwave", "pgqueuer")]

    section = report.render_measure("arrival", {"sizes": {}, "results": results, "notes": []})

    assert "| django-backwave | 5.0 |" in section
    assert "|\n\nLess is better.\n" in section
