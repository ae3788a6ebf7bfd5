"""The simulator's command line.

python -m tests.stress.simulation --seeds 300             seeds 0 to 299, each on its database
python -m tests.stress.simulation --seed 17 --verbose     one run, with its trace
python -m tests.stress.simulation --minutes 10            seeds that nobody has tried, for ten minutes
python -m tests.stress.simulation --minutes 0 --keep      new seeds until Ctrl-C; keep a failing plan
python -m tests.stress.simulation --plan FILE             a plan that was kept
"""

from __future__ import annotations

import argparse
import os
import secrets
import signal
import sys
import time
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from itertools import chain, count, islice
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from tests.stress.simulation.random_streams import SEEDS

PLANS = Path(__file__).parent / "plans"

#: With `--coverage`, up to so many times the seeds are tried. A change of the code moves what a seed meets,
#: so a fixed number of them would miss a rare situation now and then.
FURTHER = 5

#: Seeds that meet the rarest situations. `--coverage` tries them first, which saves it 300 others.
RARE = (93, 238, 243, 261, 345, 391, 998)

_opened: dict[str, Any] = {}


def main(arguments: Sequence[str]) -> int:
    """Run what was asked for; return 1 if an oracle has found something."""
    options = _parse_options(arguments)
    with ExitStack() as stack:
        _start_postgres_if_needed(options, stack)
        _set_up_django()
        if options.seed is not None or options.plan is not None:
            return _run_one_seed(options)
        return _run_many_seeds(options)


def _parse_options(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.stress.simulation", description="Simulate whole systems."
    )
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--seed", type=_seed, help="replay one run, with its trace's hash")
    what.add_argument("--seeds", type=int, default=100, help="how many seeds (100)")
    what.add_argument("--minutes", type=float, help="new seeds for so long; 0: until stopped")
    what.add_argument("--plan", type=Path, help="replay a plan kept in a file")
    parser.add_argument("--from", dest="start", type=_seed, default=0, help="the first of the seeds (0)")
    parser.add_argument("--database", choices=("sqlite", "postgres"), help="for all; else half and half")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1, help="(one for each core)")
    parser.add_argument("--keep", action="store_true", help="keep the plan of a run that fails, minimised")
    parser.add_argument("--coverage", action="store_true", help="go on until all was met, or fail")
    parser.add_argument("--verbose", action="store_true", help="print the whole trace")
    return parser.parse_args(arguments)


def _seed(text: str) -> int:
    seed = int(text, 0)
    if not 0 <= seed < SEEDS:
        raise argparse.ArgumentTypeError(f"a seed lies between 0 and 2**64 - 1, got {text}")
    return seed


def database_for_seed(seed: int) -> str:
    """Return the database of a seed, where none is asked for."""
    return "postgres" if seed % 2 else "sqlite"


def _start_postgres_if_needed(options: argparse.Namespace, stack: ExitStack) -> None:
    """Start a PostgreSQL server, if one is needed and none is given."""
    name = "BACKWAVE_TEST_POSTGRES_URL"
    needed = options.database != "sqlite" or options.plan is not None
    if needed and not os.environ.get(name):
        from tests.support.postgres_server import PostgresServer

        os.environ[name] = stack.enter_context(PostgresServer()).url("postgres")


def _set_up_django() -> None:
    import django

    os.environ["BACKWAVE_TEST_DATABASE"] = "sqlite"  # what `default` is does not matter: nobody uses it
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
    django.setup()


def get_or_open_database(name: str) -> Any:
    """Return a database of this process; it is made at the first use."""
    from tests.stress.simulation.database import InMemorySQLite, Postgres

    if name not in _opened:
        for other in list(_opened):
            _opened.pop(other).close()  # they share an alias
        _opened[name] = (
            InMemorySQLite() if name == "sqlite" else Postgres(os.environ["BACKWAVE_TEST_POSTGRES_URL"])
        )
    return _opened[name]


def _run_plan(plan: Any) -> Any:
    from tests.stress.simulation.runs import run

    result = run(plan, get_or_open_database(plan.database))
    return result if result.violation else replace(result, trace=[])


def _run_one_seed(options: argparse.Namespace) -> int:
    from tests.stress.simulation.faults import Plan
    from tests.stress.simulation.report import describe_failure
    from tests.stress.simulation.runs import run

    if options.plan is not None:
        plan = Plan.of_file(options.plan)
    else:
        plan = Plan(options.seed, options.database or database_for_seed(options.seed))
    result = run(plan, get_or_open_database(plan.database))
    if options.verbose:
        _print_lines(result.trace)
    _print_lines([f"{plan.database} seed {plan.seed}: {len(result.faults)} faults, trace {result.digest}"])
    if result.violation is None:
        return 0
    if not options.verbose:
        _print_lines(result.trace[-30:])
    _print_lines(
        describe_failure(result, faults=minimise_faults(result, get_or_open_database(plan.database)))
    )
    return 1


def minimise_faults(result: Any, database: Any) -> list[str]:
    """Return the smallest list of faults with which the same oracle speaks."""
    from tests.stress.simulation.runs import run
    from tests.stress.simulation.shrink import shrink

    def fails(faults: list[str]) -> bool:
        again = run(result.plan.with_only(faults), database).violation
        return again is not None and again.oracle == result.violation.oracle

    return shrink(result.faults, fails) if fails(result.faults) else result.faults


def _generate_plans(options: argparse.Namespace) -> Iterator[Any]:
    from tests.stress.simulation.faults import Plan

    if options.minutes is None:
        rare, most = (RARE, options.seeds * FURTHER) if options.coverage else ((), options.seeds)
        seeds: Iterator[int] = islice(chain(rare, count(options.start)), most)
    else:
        until = time.monotonic() + 60 * options.minutes if options.minutes else float("inf")
        seeds = iter(lambda: secrets.randbits(64) if time.monotonic() < until else -1, -1)
    for seed in seeds:
        yield Plan(seed, options.database or database_for_seed(seed))


def _run_many_seeds(options: argparse.Namespace) -> int:
    from tests.stress.simulation.report import Coverage

    began, coverage = time.monotonic(), Coverage()
    told: set[str] = set()  # by which oracles: of each, the first failure is minimised
    with suppress(KeyboardInterrupt), closing(_run_plans_in_parallel(options)) as results:
        for result in results:
            missing = coverage.missing()
            coverage.add(result)
            if options.coverage and coverage.runs > options.seeds and coverage.missing() != missing:
                _print_lines(
                    [f"Seed {result.plan.seed} met what the first {options.seeds} did not: add it to RARE."]
                )
            if result.violation is not None:
                new = result.violation.oracle not in told
                told.add(result.violation.oracle)
                _report_failure(result, keep=options.keep, minimise=new)
            if coverage.runs % 500 == 0:
                _print_lines([f"{coverage.runs} runs, {len(coverage.failures)} failed"])
            if options.minutes is None and coverage.runs >= options.seeds and not coverage.missing():
                break
    _print_lines(coverage.lines())
    _print_lines(
        [f"{coverage.runs / (time.monotonic() - began):.2f} runs/s, {len(coverage.failures)} failed"]
    )
    missing = coverage.missing()
    _print_lines(f"never met: {each}" for each in missing)
    return int(bool(coverage.failures) or (options.coverage and bool(missing)))


def _run_plans_in_parallel(options: argparse.Namespace) -> Iterator[Any]:
    """Yield results as they come, from as many processes as there may be, each on one database."""
    names = [options.database] if options.database else ["sqlite", "postgres"]
    size = max(1, options.processes // len(names))
    plans = _generate_plans(options)
    with ExitStack() as stack:
        pools = {
            name: ProcessPoolExecutor(size, get_context("spawn"), _initialize_child_process) for name in names
        }
        for pool in pools.values():
            stack.callback(pool.shutdown, cancel_futures=True)
        waiting: deque[Any] = deque()
        for plan in plans:
            waiting.append(pools[plan.database].submit(_run_plan, plan))
            while len(waiting) > 8 * len(names) * size:
                yield waiting.popleft().result()
        while waiting:
            yield waiting.popleft().result()


def _initialize_child_process() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the parent
    _set_up_django()


def _report_failure(result: Any, *, keep: bool, minimise: bool) -> None:
    from tests.stress.simulation.report import describe_failure

    faults = minimise_faults(result, get_or_open_database(result.plan.database)) if minimise else None
    _print_lines(result.trace[-12:])
    _print_lines(describe_failure(result, faults=faults))
    if keep:
        plan = replace(result.plan.with_only(faults or result.faults), name=result.violation.text)
        (PLANS / f"{plan.database}-{plan.seed}.json").write_text(plan.to_json())


def _print_lines(lines: Any) -> None:
    for line in lines:
        sys.stdout.write(f"{line}\n")
    sys.stdout.flush()
