"""The charts' file names and alt texts."""

from __future__ import annotations

SIZE_CHART, SNAPSHOT_CHART = "benchmarks-size.svg", "benchmarks-snapshot.svg"
ALT_TEXTS = {
    SIZE_CHART: "Drain rate over the number of jobs in the tables",
    SNAPSHOT_CHART: "Drain rate over time, with and without an old snapshot",
}
