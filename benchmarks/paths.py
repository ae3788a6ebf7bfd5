"""Paths of the repository and of the build output, which `make clean` removes."""

from __future__ import annotations

from pathlib import Path

BENCHMARKS_DIR = Path(__file__).resolve().parent
ROOT = BENCHMARKS_DIR.parent
BUILD_DIR = ROOT / "build"
#: Raw results, the table and the charts.
RESULTS_DIR = BUILD_DIR / "bench"
#: The environment with the other queues.
VENV = BUILD_DIR / "bench-venv"
REQUIREMENTS = BENCHMARKS_DIR / "requirements.txt"
