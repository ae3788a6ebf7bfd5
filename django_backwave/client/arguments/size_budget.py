"""Stops the encoding of a value that is far too large, before it has filled the memory.

Small nested lists that share their items, or a ``range``, can expand to more values than fit in memory. So an
encoder gets a budget of ``BUDGET_FACTOR`` times its size limit, in which each value costs ``COST_PER_VALUE``
and each character costs 1. A value takes at least one byte of JSON, so what fits the limit never uses up the
budget.
"""

COST_PER_VALUE = 8
BUDGET_FACTOR = 10

#: An integer has at least one digit for this many bits.
BITS_PER_DIGIT = 4


class TooLarge(Exception):
    """A value already exceeds the size budget, so encoding stops early."""


class SizeBudget:
    """What is left of the budget for one value."""

    __slots__ = ("_left",)

    def __init__(self, max_bytes: int) -> None:
        self._left = max_bytes * BUDGET_FACTOR

    def spend(self, cost: int) -> None:
        """Subtract a cost. Raises TooLarge."""
        self._left -= cost
        if self._left < 0:
            raise TooLarge
