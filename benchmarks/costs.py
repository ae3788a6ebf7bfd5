"""What a job costs, beside its floor: medians and ratios of rounds, and their table. Pure.

A result names its `case`. That of a timed run has its `round`, its `rate`, and the CPU time for each
job of `client` and `server` in µs; that of a counted run has the `statements` for each job.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from benchmarks.contestants import BACKWAVE
from benchmarks.figures import median, number, ratio, table, times_and_spread

type Result = Mapping[str, Any]
type Figure = Callable[[Result], float | None]

HEAD = ("client, µs", "server, µs", "statements")


def processor(result: Result) -> float | None:
    """Return the CPU time of client and server together; None unless both are known."""
    client, server = result.get("client"), result.get("server")
    return None if client is None or server is None else client + server


def speed(result: Result) -> float | None:
    """Return the rate, by the clock."""
    return result.get("rate")


def lineups[Who](everybody: Sequence[Who], pair: Sequence[Who], rounds: int, paired: int) -> list[list[Who]]:
    """Return who runs in each round, in order. A ``pair``, if both take part, runs ``paired`` rounds.

    They run next to each other, so that they meet the machine at the same speed. Each goes first in every
    other round, because a run may pay for what the one before it has left.
    """
    pair = pair if all(one in everybody for one in pair) else ()
    others = [one for one in everybody if one not in pair]
    return [
        [*(reversed(pair) if turn % 2 else pair), *(others if turn < rounds else ())]
        for turn in range(max(rounds, paired) if pair else rounds)
    ]


def typical(results: Sequence[Result], case: str, key: str) -> float | None:
    """Return the median of one number of a case."""
    return median(result.get(key) for result in results if result["case"] == case)


def beside(results: Sequence[Result], case: str, other: str, figure: Figure = processor) -> float | None:
    """Return a case's figure as a multiple of another's: the median of the ratios within each round."""
    return median(ratios(results, case, other, figure))


def ratios(
    results: Sequence[Result], case: str, other: str, figure: Figure = processor
) -> list[float | None]:
    """Return a case's figure as a multiple of another's, for each round; None where one of them is missing.

    The machine's speed changes from round to round, and a ratio of medians would mix rounds.
    """
    mine, theirs = (
        {
            result["round"]: figure(result)
            for result in results
            if result["case"] == name and "round" in result
        }
        for name in (case, other)
    )
    return [ratio(value, theirs.get(turn)) for turn, value in mine.items()]


def rate_beside(rival: str, columns: Mapping[str, Sequence[float | None]]) -> str:
    """Return the table of our rate beside a rival's, to follow another table; nothing without a ratio."""
    if not any(map(any, columns.values())):
        return ""
    row = (f"{BACKWAVE.name}, of {rival}'s rate", *map(times_and_spread, columns.values()))
    return f"\n\n{table(('ratio', *columns), [row])}"


def cells(results: Sequence[Result], case: str) -> tuple[str, str, str]:
    """Return the cells under HEAD."""
    client, server, count = (typical(results, case, key) for key in ("client", "server", "statements"))
    return number(client, digits=0), number(server, digits=0), statements(count)


def statements(value: float | None) -> str:
    """Write statements for each job, of which a batch may need only a few thousandths."""
    return number(value, digits=3 if value and value < 0.1 else 2)
