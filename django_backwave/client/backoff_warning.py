"""Warns of a ``Backoff`` whose ``base`` has no effect, because it is above the default ``cap``."""

from django_backwave import mistakes
from django_backwave.core.policy import Backoff

_DEFAULT_CAP = Backoff().cap


def warn_if_base_exceeds_default_cap(backoff: object, where: str, *, job_name: str = "") -> None:
    """Warn about the backoff that was given at ``where``. Any other cap was chosen, and so is meant."""
    if isinstance(backoff, Backoff) and backoff.cap == _DEFAULT_CAP < backoff.base:
        mistakes.warn(
            "base_above_cap",
            job_name,
            f"The backoff of {where} has base={backoff.base:.10g}, but no retry waits longer than its cap, "
            f"which is {_DEFAULT_CAP:g} seconds by default. Give a cap too, as in "
            f"Backoff(base={backoff.base:.10g}, cap={backoff.base:.10g}).",
            about=where,
        )
