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

from benchmarks import processes, targets
from benchmarks.chart_files import ALT_TEXTS
from benchmarks.contestants import BY_NAME
from benchmarks.figures import markdown_table
from benchmarks.measures import (
    celery,
    connections,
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
from benchmarks.merge_reports import merge_report
from benchmarks.options import MEASURES
from benchmarks.paths import BUILD_DIR, RESULTS_DIR, ROOT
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
    "runners": runners,
    "celery": celery,
    "forks": forks,
    "steps": steps,
    "loops": loops,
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
# The same relative path as in the docs, so the image links work in both places.
CHARTS_DIR = RESULTS_DIR / "pictures"
DOCS_PICTURES_DIR = ROOT / "docs" / "pictures"
BEGIN_MARKER, END_MARKER = (
    "<!-- begin of what `make bench` measured -->",
    "<!-- end of what `make bench` measured -->",
)

TITLES = {name: name.capitalize() for name in MEASURES} | {
    "arrivals": "Jobs one by one",
    "startup": "Startup",
    "pickup": "Pick-up",
    "celery": "Celery tasks",
    "sqlite": "SQLite",
    "mariadb": "MariaDB",
}

#: The measures that are published in docs/benchmarks.md. The others go to RESULTS.md.
MEASURES_IN_DOCS = {
    "failures",
    "arrivals",
    "startup",
    "drain",
    "enqueue",
    "pickup",
    "request",
    "celery",
    "flat",
    "connections",
}

#: The titles of the measures that each page has.
TITLES_BY_PAGE = {
    ROOT / "docs" / "benchmarks.md": {name: TITLES[name] for name in TITLES if name in MEASURES_IN_DOCS},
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
    found = targets.check_targets({name: measure["results"] for name, measure in measures.items()})
    parts = [render_metadata(data["facts"], measures)]
    if found:
        parts.append(f"## Reach\n\n{targets.render_section(found)}")
    for name, measure in measures.items():
        parts.append(f"## {TITLES[name]}\n\n{as_sentence(MEASURES[name])}\n\n{render_measure(name, measure)}")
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
    """Render a measure's sizes, table, charts, notes and takeaway."""
    sizes = " ".join(f"--{size} {value}" for size, value in measure["sizes"].items())
    parts = [f"Measured with `{sizes}`.", MODULES[name].render_section(measure["results"])]
    if name == "flat":
        shown = [(file, text) for file, text in ALT_TEXTS.items() if (CHARTS_DIR / file).exists()]
        parts += [f"![{text}](pictures/{file})" for file, text in shown]
    parts += [f"Noted: {' '.join(note.split())}" for note in measure["notes"]]
    return "\n\n".join(filter(None, [*parts, TAKEAWAYS[name]]))


def render_tuning(names: Sequence[str]) -> str:
    """Return what each contestant was tuned to."""
    return markdown_table(
        ("contestant", "tuned to"), [(name, BY_NAME[name].tuning) for name in names]
    ).replace("---:", "---")


def as_sentence(text: str) -> str:
    """Return a text with a capital and a full stop."""
    return f"{text[0].upper()}{text[1:]}."


def draw_charts() -> None:
    """Draw the charts in the benchmark virtualenv, which has matplotlib."""
    processes.run_python(["-m", "benchmarks.chart", str(RESULTS_FILE), str(CHARTS_DIR)], {}, timeout=120)


def publish() -> None:
    """Put the last report and its charts into the documentation; the measures that it lacks stay there."""
    if not REPORT_FILE.exists():
        raise SystemExit(f"There is no {REPORT_FILE.relative_to(ROOT)} yet: measure first.")
    for page, titles in TITLES_BY_PAGE.items():
        head, _, rest = page.read_text().partition(BEGIN_MARKER)
        published, _, tail = rest.partition(END_MARKER)
        merged = merge_report(published, REPORT_FILE.read_text(), titles)
        page.write_text(f"{head}{BEGIN_MARKER}\n\n{merged}\n{END_MARKER}{tail}")
    if "flat" in load_results()["measures"]:  # otherwise the charts are left over from an older run
        for chart in CHARTS_DIR.glob("*.svg"):
            shutil.copy(chart, DOCS_PICTURES_DIR / chart.name)
