"""Marks those statements of the package that only seem to change a session for later jobs."""


class SessionSafeSQL(str):
    """A statement such as ``SET`` whose effect the package ends itself, so the connection can be reused."""

    __slots__ = ()
