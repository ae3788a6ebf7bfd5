"""Finds the modules that the project could import. ``--reload`` runs this search every second."""

import os
import re
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from django.conf import settings

#: The search stops below this many nested folders that contain no module. It can't stop at the first such
#: folder, because a namespace package may contain only subfolders.
MAX_DEPTH_WITHOUT_MODULES = 2

#: A folder with more entries is assumed to hold data, unless it is a regular package.
MAX_FOLDER_ENTRIES = 300

#: Matches importable file names, and so not an editor's ``.#jobs.py``, or ``jobs copy.py``.
_MODULE_FILE_PATTERN = re.compile(r"\w+\.py")


def project_folders(imported: Iterable[Path]) -> set[Path]:
    """Return the folders of these modules, and ``sys.path[0]``. Folders of installed code are excluded."""
    folders = {*(file.parent for file in imported if file.is_absolute()), *map(Path, sys.path[:1])}
    standard = Path(sysconfig.get_path("stdlib")).resolve()
    return {
        folder
        for folder in map(Path.resolve, folders)
        if not folder.is_relative_to(standard) and not {"site-packages", "dist-packages"} & {*folder.parts}
    }


def modules_in(folders: Iterable[Path]) -> Iterator[Path]:
    """Yield the modules in these folders, and in the packages below them."""
    given = set(folders)
    skipped = given | {Path(settings.MEDIA_ROOT).resolve()} if settings.MEDIA_ROOT else given
    pending = [(folder, 0) for folder in given]
    while pending:
        folder, empty_depth = pending.pop()
        entries = _list_code_folder(folder, is_code=folder in given)
        modules = [folder / entry.name for entry in entries if _MODULE_FILE_PATTERN.fullmatch(entry.name)]
        yield from modules
        empty_depth = 0 if modules or folder in given else empty_depth + 1
        if empty_depth < MAX_DEPTH_WITHOUT_MODULES:
            below = {folder / entry.name for entry in entries if _can_be_package(entry)}
            pending += [(each, empty_depth) for each in below - skipped]


def _list_code_folder(folder: Path, *, is_code: bool) -> list[os.DirEntry[str]]:
    """Return a folder's entries, or nothing for a virtual environment or a large data folder."""
    with suppress(OSError), os.scandir(folder) as found:
        if is_code or (folder / "__init__.py").exists():
            return list(found)
        entries = list(islice(found, MAX_FOLDER_ENTRIES + 1))
        if len(entries) <= MAX_FOLDER_ENTRIES and not (folder / "pyvenv.cfg").exists():
            return entries
    return []


def _can_be_package(entry: os.DirEntry[str]) -> bool:
    has_valid_name = entry.name.isidentifier() and entry.name not in ("__pycache__", "node_modules")
    return has_valid_name and entry.is_dir(follow_symlinks=False)
