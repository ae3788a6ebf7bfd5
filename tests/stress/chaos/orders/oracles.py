"""What must not be, judged by the journals of gateway and carrier, the ledger, and what senders were told."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple


class Answer(NamedTuple):
    """An event, and whether its sender has committed it; None if the database has failed him."""

    event: str
    told: bool | None
    wait_was_open: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class OrderHistory:
    """All that has happened to an order. ``moved``: cents, and ``ledger``: pieces, one for each effect."""

    order: int
    process: str
    amount: int
    is_declined: bool = False
    state: str = "succeeded"
    moved: Sequence[int] = ()
    ledger: Sequence[int] = ()
    parcels: int = 0
    is_recalled: bool = False
    ship_failed: bool = False
    taken: str | None = None  # the event that its wait has got
    answers: Sequence[Answer] = ()


def order_outcome(story: OrderHistory) -> str | None:
    """Name the way in which an order has ended, if that is a right one.

    A ship that has failed for good may have had its effect. The parcel must then have been recalled.
    """
    charged, refunded = [story.amount], [story.amount, -story.amount]
    moved, ledger, out = list(story.moved), list(story.ledger), 0 if story.is_recalled else story.parcels
    if story.is_declined:
        return None if moved or ledger or story.parcels else "declined"
    if (moved, ledger, out) == (charged, [1], 1):
        return "shipped"
    if moved != refunded or ledger not in ([], [1, -1]) or out:
        return None
    return "refunded, parcel recalled" if story.parcels else "refunded"


def broken_rules(story: OrderHistory) -> list[str]:
    """Return the rules that an order has broken."""
    end, taken = order_outcome(story), story.taken
    accepted = [each for each in story.answers if each.told]
    maybe_sent = [each.event for each in story.answers if each.told is not False]
    broken = {
        "has not succeeded": story.state != "succeeded",
        "was charged twice": sum(cents > 0 for cents in story.moved) > 1,
        "was refunded twice": sum(cents < 0 for cents in story.moved) > 1,
        "was shipped twice": story.parcels > 1,
        "is not either shipped and booked, or refunded": end is None,
        "was shipped without an approval": story.parcels and taken != "approved",
        "was approved in vain": taken == "approved" and end != "shipped" and not story.ship_failed,
        "has not taken an answer that was accepted": any(
            each.wait_was_open and each.event != taken for each in accepted
        ),
        "has accepted two answers": len(accepted) > 1,
        "has taken an answer that was refused": taken and taken not in maybe_sent,
    }
    return [rule for rule, is_broken in broken.items() if is_broken]
