"""The result of an action of ``backwave_jobs``."""

from typing import Any, NamedTuple


class Report(NamedTuple):
    """What an action prints, as text and for ``--json``. ``is_complete``: it did all that was asked."""

    text: str
    data: dict[str, Any]
    is_complete: bool = True
