"""Set up the benchmark virtualenv, describe the machine, and print progress."""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from benchmarks.paths import REQUIREMENTS, VENV

PYTHON = VENV / "bin" / "python"
# A copy of the installed requirements. It is written last, so a failed installation is retried.
INSTALLED_MARKER = VENV / "installed.txt"
PIP_INSTALL = (PYTHON, "-m", "pip", "install", "--quiet", "--disable-pip-version-check")


def ensure_virtualenv() -> None:
    """Create the environment, unless it holds what requirements.txt asks for."""
    wanted = REQUIREMENTS.read_text()
    if INSTALLED_MARKER.exists() and INSTALLED_MARKER.read_text() == wanted:
        return
    print_progress(f"Creating {VENV} (a minute or so)")
    subprocess.run([sys.executable, "-m", "venv", "--clear", VENV], check=True)
    subprocess.run([*PIP_INSTALL, "--requirement", REQUIREMENTS], check=True)
    INSTALLED_MARKER.write_text(wanted)


def install_mysqlclient() -> bool:
    """Install MariaDB's driver; return whether that worked. It needs a compiler, so it is no requirement."""
    return subprocess.run([*PIP_INSTALL, "mysqlclient"], check=False).returncode == 0


def package_versions(packages: Iterable[str]) -> dict[str, str]:
    """Return the installed version of each package in the environment of the contestants."""
    code = (
        "import json, sys; from importlib.metadata import version; "
        "print(json.dumps({name: version(name) for name in sys.argv[1:]}))"
    )
    names = sorted(set(packages))
    return json.loads(subprocess.check_output([PYTHON, "-c", code, *names], text=True))


def describe_machine() -> dict[str, str]:
    """Return the operating system, hardware, load and Python version for the report."""
    return {
        # Drop the distribution's suffix from the kernel version.
        "system": f"{platform.system()} {platform.release().partition('-')[0]} {platform.machine()}",
        "processor": _read_proc_field(Path("/proc/cpuinfo"), "model name")
        or platform.processor()
        or "unknown",
        "cores": str(len(os.sched_getaffinity(0))),
        "memory": _format_gigabytes(_read_proc_field(Path("/proc/meminfo"), "MemTotal")),
        "load before": " ".join(f"{load:.1f}" for load in os.getloadavg()),
        "python": subprocess.check_output(
            [PYTHON, "-c", "import platform; print(platform.python_version())"], text=True
        ).strip(),
    }


def describe_revision(source: Path, *, python: str | Path = PYTHON) -> str:
    """Return the version of django_backwave in a checkout, with its last commit where git knows one.

    Only commits to the package count, so a change to the docs keeps the same revision.
    """
    code = "import django_backwave; print(django_backwave.__version__)"
    git = ["git", "-C", str(source)]
    output = subprocess.check_output([python, "-P", "-c", code], env={"PYTHONPATH": str(source)}, text=True)
    version = output.strip()
    try:
        commit = subprocess.check_output(
            [*git, "log", "-1", "--format=%h", "--", "django_backwave"], text=True, stderr=subprocess.DEVNULL
        )
        changed = subprocess.check_output([*git, "status", "--porcelain", "--", "django_backwave"], text=True)
    except OSError, subprocess.CalledProcessError:
        return version
    return f"{version} ({commit.strip()}{'-dirty' if changed else ''})" if commit else version


def print_progress(line: str) -> None:
    """Print a progress message to stderr."""
    print(line, file=sys.stderr, flush=True)


def summarize_error(error: Exception) -> str:
    """Return an error's first line for the report, and print the end of its log to stderr."""
    first, _, log = str(error).strip().partition("\n")
    if log:
        print_progress(log[-600:])
    return first[:600]


def _format_gigabytes(text: str) -> str:
    """Return "24684084 kB" as gigabytes."""
    return f"{int(text.split()[0]) / 1024**2:.0f} GB" if text else "unknown"


def _read_proc_field(path: Path, name: str) -> str:
    """Return the first value of `name` in a file of lines "name : value"; "" if there is none."""
    lines = path.read_text().splitlines() if path.exists() else []
    return next((line.partition(":")[2].strip() for line in lines if line.startswith(name)), "")
