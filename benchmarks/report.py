"""Save raw results as JSON, render them as Markdown, and publish them to the documentation."""

from __future__ import annotations

import fcntl
import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from types import ModuleType
from typing import Any

from benchmarks import processes
from benchmarks.chart_files import ALT_TEXTS
from benchmarks.contestants import BY_NAME, with_published_name
from benchmarks.environment import print_progress
from benchmarks.figures import markdown_table
from benchmarks.measures import (
    celery,
    connections,
    consumer,
    coroutines,
    drain,
    enqueue,
    failures,
    forks,
    job_overhead,
    large_tables,
    loops,
    low_rate_cost,
    memory,
    pickup,
    request,
    runners,
    sequences,
    shards,
    sqlite,
    startup,
    steady_latency,
    steps,
)
from benchmarks.merge_reports import SETUP_TITLE, count_measured_tables, merge_sections, split_sections
from benchmarks.options import MEASURES
from benchmarks.paths import BUILD_DIR, RESULTS_DIR, ROOT
from benchmarks.ratio_notes import RATIO_NOTES
from benchmarks.run_facts import collect_facts
from benchmarks.takeaways import TAKEAWAYS

MODULES: dict[str, ModuleType] = {
    "failures": failures,
    "arrivals": low_rate_cost,
    "startup": startup,
    "drain": drain,
    "enqueue": enqueue,
    "pickup": pickup,
    "request": request,
    "work": job_overhead,
    "features": job_overhead,
    "coroutines": coroutines,
    "runners": runners,
    "celery": celery,
    "forks": forks,
    "steps": steps,
    "loops": loops,
    "consumer": consumer,
    "sequences": sequences,
    "arrival": steady_latency,
    "mariadb": job_overhead,
    "shards": shards,
    "flat": large_tables,
    "sqlite": sqlite,
    "memory": memory,
    "connections": connections,
}
LOCK_FILE = BUILD_DIR / "bench.lock"
RESULTS_FILE, REPORT_FILE = RESULTS_DIR / "results.json", RESULTS_DIR / "report.md"
# The same relative path as in RESULTS.md, so the image links work in both places.
CHARTS_DIR = RESULTS_DIR / "pictures"
PUBLISHED_CHARTS_DIR = ROOT / "benchmarks" / "pictures"
BEGIN_MARKER, END_MARKER = (
    "<!-- begin of what `make bench` measured -->",
    "<!-- end of what `make bench` measured -->",
)
SINGLE_ROUND_NOTE = "A single round can't tell a small difference from chance."

TITLES = {name: name.capitalize() for name in MEASURES} | {
    "arrivals": "Jobs one by one",
    "startup": "Startup",
    "pickup": "Pick-up",
    "coroutines": "Async jobs",
    "celery": "Celery tasks",
    "flat": "Large tables",
    "sqlite": "SQLite",
    "mariadb": "MariaDB",
}

#: The measures that are published in docs/benchmarks.md. The others go to RESULTS.md.
MEASURES_IN_DOCS = {"failures", "drain"}

#: The page that states the machine and the versions for both.
SETUP_PAGE = ROOT / "docs" / "benchmarks.md"

#: The titles of the measures that each page has.
TITLES_BY_PAGE = {
    SETUP_PAGE: {name: TITLES[name] for name in TITLES if name in MEASURES_IN_DOCS},
    ROOT / "benchmarks" / "RESULTS.md": {
        name: TITLES[name] for name in TITLES if name not in MEASURES_IN_DOCS
    },
}


@contextmanager
def exclusive_lock() -> Iterator[None]:
    """Prevent concurrent runs, which would distort each other's results and write the same files.

    Exits if another run holds the lock.
    """
    BUILD_DIR.mkdir(exist_ok=True)
    with LOCK_FILE.open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SystemExit(f"Another run holds {LOCK_FILE}. Wait for its end, or end it.") from None
        yield


def empty_results() -> dict[str, Any]:
    """Return the results of a run that has not begun."""
    return {"facts": {}, "measures": {}}


def load_results() -> dict[str, Any]:
    """Return the saved results, or empty results if there are none."""
    return json.loads(RESULTS_FILE.read_text()) if RESULTS_FILE.exists() else empty_results()


def merge_metadata(data: dict[str, Any], facts: Mapping[str, Any]) -> None:
    """Merge this run's machine, server and contestant metadata into the results.

    Exits if the existing results come from a different machine, server or package version, because the report
    states only one of each.
    """
    before = data["facts"]
    if before and (
        before["postgres"] != facts["postgres"]
        or before["machine"]["processor"] != facts["machine"]["processor"]
        or any(
            before["versions"].get(name, version) != version for name, version in facts["versions"].items()
        )
    ):
        raise SystemExit("--add: the last report is of another machine, server or version. Measure anew.")
    names = dict.fromkeys([*before.get("contestants", []), *facts["contestants"]])
    versions = {**before.get("versions", {}), **facts["versions"]}
    data["facts"] = {**facts, "versions": versions, "contestants": list(names)}


def save_measure(
    data: dict[str, Any],
    name: str,
    results: Sequence[Mapping[str, Any]],
    *,
    sizes: Mapping[str, int],
    notes: Sequence[str],
) -> None:
    """Add a measure's results and save them immediately, in case a later measure is interrupted."""
    today = datetime.now(UTC).date().isoformat()
    data["measures"][name] = {
        "date": today,
        "sizes": dict(sizes),
        "results": list(results),
        "notes": list(notes),
    }
    RESULTS_DIR.mkdir(parents=True, exist_ok=True)
    RESULTS_FILE.write_text(json.dumps(data, indent=1) + "\n")
    if name == "flat":
        draw_charts()
    REPORT_FILE.write_text(render_report(data))


def render_report(data: Mapping[str, Any]) -> str:
    """Return the report as Markdown."""
    measures = {name: data["measures"][name] for name in MEASURES if name in data["measures"]}
    parts = [render_metadata(data["facts"], measures)]
    for name, measure in measures.items():
        parts.append(f"## {TITLES[name]}\n\n{render_measure(name, measure)}")
    parts.append(f"## Contestants\n\n{render_tuning(data['facts'].get('contestants', []))}")
    return "\n\n".join(parts) + "\n"


def render_metadata(known: Mapping[str, Any], measures: Mapping[str, Any]) -> str:
    """Render the table of dates, machine, server and versions."""
    dates = sorted({measure["date"] for measure in measures.values()})
    rows = [("sections", ", ".join(TITLES[name] for name in measures)), ("measured on", " and ".join(dates))]
    for group in ("machine", "postgres", "versions"):
        description = ", ".join(f"{name} {value}" for name, value in known.get(group, {}).items())
        rows.append((group, description))
    return markdown_table(("fact", "value"), rows).replace("---:", "---")


def render_measure(name: str, measure: Mapping[str, Any]) -> str:
    """Render a measure's description, sizes, table, charts, notes and takeaway."""
    sizes = " ".join(f"--{size} {value}" for size, value in measure["sizes"].items())
    method = f"Measured with `{sizes}`."
    if measure["sizes"].get("rounds") == 1:
        method += f"\n{SINGLE_ROUND_NOTE}"
    tables = with_published_name(MODULES[name].render_section(measure["results"]))
    parts = [as_sentence(MEASURES[name]), method, tables]
    if "×" in tables:
        parts.append(RATIO_NOTES.get(name, ""))
    if name == "flat":
        shown = [(file, text) for file, text in ALT_TEXTS.items() if (CHARTS_DIR / file).exists()]
        parts += [f"![{text}](pictures/{file})" for file, text in shown]
    parts += [" ".join(note.split()).removesuffix(".") + "." for note in measure["notes"]]
    return "\n\n".join(filter(None, [*parts, TAKEAWAYS[name]]))


def render_tuning(names: Sequence[str]) -> str:
    """Return what each contestant was tuned to."""
    return markdown_table(
        ("contestant", "tuned to"), [(with_published_name(name), BY_NAME[name].tuning) for name in names]
    ).replace("---:", "---")


def as_sentence(text: str) -> str:
    """Return a text with a capital and a full stop."""
    return f"{text[0].upper()}{text[1:]}."


def draw_charts() -> None:
    """Draw the charts in the benchmark virtualenv, which has matplotlib."""
    processes.run_python(["-m", "benchmarks.chart", str(RESULTS_FILE), str(CHARTS_DIR)], {}, timeout=120)


def read_published_sections() -> dict[str, str]:
    """Return the generated sections of both pages by their titles."""
    sections: dict[str, str] = {}
    for page in TITLES_BY_PAGE:
        generated = page.read_text().partition(BEGIN_MARKER)[2].partition(END_MARKER)[0]
        sections |= split_sections(generated)[1]
    return sections


def write_published_sections(sections: Mapping[str, str]) -> None:
    """Replace the generated part of both pages."""
    for page, titles in TITLES_BY_PAGE.items():
        order = [*titles.values(), SETUP_TITLE] if page == SETUP_PAGE else titles.values()
        generated = "\n".join(f"## {title}\n\n{sections[title]}\n" for title in order if title in sections)
        head, _, rest = page.read_text().partition(BEGIN_MARKER)
        tail = rest.partition(END_MARKER)[2]
        page.write_text(f"{head}{BEGIN_MARKER}\n\n{generated}\n{END_MARKER}{tail}")


def publish() -> None:
    """Put the last results and their charts into the documentation; the measures that they lack stay there.

    A published section also stays if the last run has no figures for one of its tables. It stays as a whole,
    because it states one date, machine and set of options for all its tables.

    The report's section *Contestants* is not published.
    """
    data = load_results()
    if not data["measures"]:
        raise SystemExit(f"There is no {RESULTS_FILE.relative_to(ROOT)} yet: measure first.")
    published, measured = read_published_sections(), {}
    for name, measure in data["measures"].items():
        title, text = TITLES[name], render_measure(name, measure)
        found, wanted = count_measured_tables(text), max(1, count_measured_tables(published.get(title, "")))
        if found >= wanted:
            measured[title] = (text, collect_facts(data["facts"], measure["date"]))
        else:
            print_progress(
                f"{title} stays as it is, because the last run has figures for {found} of its {wanted} "
                f"table(s). Measure --{name} again, or delete a table that is obsolete from the page."
            )
    if not measured:
        raise SystemExit(f"Nothing was published. {REPORT_FILE.name} says what the last run has left out.")
    write_published_sections(merge_sections(published, measured))
    if TITLES["flat"] in measured:  # otherwise the charts would not match the published table
        for chart in CHARTS_DIR.glob("*.svg"):
            shutil.copy(chart, PUBLISHED_CHARTS_DIR / chart.name)
