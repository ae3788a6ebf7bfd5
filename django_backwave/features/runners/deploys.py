"""Warns if a new interpreter has loaded other code than its worker."""

import os
import sys
from types import ModuleType

from django_backwave import mistakes


class LoadedCode:
    """The files of the modules that this process has imported, as they are now."""

    def __init__(self) -> None:
        # An ordinary look at a lazy module would import it.
        modules = [each for each in list(sys.modules.values()) if issubclass(type(each), ModuleType)]
        files = (object.__getattribute__(each, "__dict__").get("__file__") for each in modules)
        self._versions = {each: _version(each) for each in files if isinstance(each, str)}

    def warn_if_changed(self) -> None:
        """Call it when a template or a fresh runner has loaded the project."""
        if file := next((each for each, was in self._versions.items() if _version(each) != was), None):
            text = (
                f"{file} has changed since this worker started, so its new runners have other code than the "
                "worker and its older runners. Restart workers at each deploy."
            )
            mistakes.log("changed_code", "", text)


def _version(file: str) -> tuple[int, int] | None:
    try:
        status = os.stat(file)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns  # the first changes if a link leads to another release
