"""Finds the subprocesses of a process, even after that process has died. Only Linux can do that.

The kernel forgets who has started an orphan, and a subprocess may leave its session, close its descriptors
and clear its environment. But it keeps its resource limits, which ``/proc`` shows. So a process marks its
family by a huge value for ``RLIMIT_LOCKS``, a limit that Linux has not enforced since version 2.4.25.
"""

import os
import re
import resource
import sys
from contextlib import suppress
from pathlib import Path

from django_backwave.system.linux import ProcessStat

#: The number of the limit, for which Python has no name.
_RLIMIT_LOCKS = 10

#: A family's mark is this number plus the id of its first process.
_MARK_BASE = 2**30

_SOFT_LIMIT = re.compile(rb"^Max file locks +(\d+) ", re.MULTILINE)

#: What a read in a process's folder raises if the process has ended, or if ``/proc`` hides it.
_ENDED_OR_HIDDEN = (FileNotFoundError, ProcessLookupError, PermissionError)

#: How often the processes are listed before a host that keeps starting new ones is given up on.
_MAX_LISTINGS = 10


def mark_process_family() -> str | None:
    """Mark this process and all its subprocesses. Return its *scope*, or None if that is not possible.

    Processes with the same scope share a boot, a namespace of process ids and a user. So each can ask the
    kernel about the other's process id, and can see its subprocesses.
    """
    if sys.platform == "linux":
        with suppress(OSError, ValueError):
            pid, (inherited, hard) = os.getpid(), resource.getrlimit(_RLIMIT_LOCKS)
            resource.setrlimit(_RLIMIT_LOCKS, (_MARK_BASE + pid, hard))
            # ``/proc`` may be that of another namespace, and a sandbox may not show the limit.
            if os.readlink("/proc/self") == str(pid) and _read_mark(pid) == _MARK_BASE + pid:
                _mark_existing_descendants(pid, inherited=inherited)
                boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
                return f"{boot} {os.readlink('/proc/self/ns/pid')} {os.geteuid()}"
    return None


def has_living_descendants(pid: int) -> bool:
    """Whether a process that has called ``mark_process_family`` may still have subprocesses, at any depth."""
    checked = {pid}
    try:
        # List the processes again until none is new, because one may start another and end meanwhile.
        for _ in range(_MAX_LISTINGS):
            if not (new := _process_ids() - checked):
                return False
            if any(_is_living_member(each, _MARK_BASE + pid) for each in new):
                return True
            checked |= new
    except OSError:
        pass
    return True


def _mark_existing_descendants(pid: int, *, inherited: int) -> None:
    """Mark the subprocesses that were started earlier, such as a fork server or an imported module's pool.

    One whose limit is no longer the ``inherited`` one has a family of its own.
    """
    if sys.platform == "linux":
        children = _children_by_parent() if _has_children() else {}
        unmarked = children.pop(pid, [])
        while unmarked:
            child = unmarked.pop()
            with suppress(ProcessLookupError):
                soft, hard = resource.prlimit(child, _RLIMIT_LOCKS)
                if soft == inherited:
                    resource.prlimit(child, _RLIMIT_LOCKS, (_MARK_BASE + pid, hard))
                    unmarked += children.pop(child, [])


def _has_children() -> bool:
    if sys.platform == "linux":
        with suppress(ChildProcessError):
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # neither waits nor reaps
            return True
    return False


def _children_by_parent() -> dict[int, list[int]]:
    children: dict[int, list[int]] = {}
    for pid in _process_ids():
        with suppress(*_ENDED_OR_HIDDEN):
            children.setdefault(ProcessStat.read(pid).parent, []).append(pid)
    return children


def _process_ids() -> set[int]:
    return {int(name) for name in os.listdir("/proc") if name.isdigit()}


def _is_living_member(pid: int, mark: int) -> bool:
    with suppress(*_ENDED_OR_HIDDEN):
        if _read_mark(pid) == mark:
            stat = ProcessStat.read(pid)
            return not stat.is_dead or stat.threads > 1
    return False


def _read_mark(pid: int) -> int | None:
    found = _SOFT_LIMIT.search(Path(f"/proc/{pid}/limits").read_bytes())
    return int(found[1]) if found else None
