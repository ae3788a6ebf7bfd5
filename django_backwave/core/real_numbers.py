"""Converts other libraries' numbers, such as numpy's and ``Decimal``, to ``int`` and ``float``."""

import math
import operator
from contextlib import suppress
from decimal import Decimal
from numbers import Integral, Rational, Real
from typing import Any


def to_plain_number(value: Any) -> Any:
    """Return a finite real number as an ``int`` or a ``float``, and any other value unchanged.

    A whole ``Decimal`` or ``Fraction`` becomes an ``int``. A floating-point number stays a ``float``, so a
    count refuses it as it refuses ``5.0``. The caller validates the result.
    """
    if type(value) is float or isinstance(value, int) or not isinstance(value, Real | Decimal):
        return value
    with suppress(OverflowError, TypeError, ValueError):
        if isinstance(value, Integral):
            # Unlike int(), this refuses numpy's timedelta64, an Integral whose unit may be anything.
            return operator.index(value)
        if math.isfinite(number := float(value)):
            is_whole = isinstance(value, Rational | Decimal) and value == math.floor(value)
            return math.floor(value) if is_whole else number
    return value
