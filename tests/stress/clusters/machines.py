"""Programs that run together as if on one machine, and can all be killed at once."""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.postgres_server import UNPRIVILEGED_USER
from tests.support.processes import is_alive, wait_until

# Waits until its standard input closes, which the kernel does however we end, and then cleans up.
GUARD = """
cat > /dev/null
for file in "$1"/*/*.pid "$1"/*/data/postmaster.pid; do kill -KILL "$(head -n 1 "$file")"; done
sleep 1
rm -rf "$1"
"""


def find_program(name: str, package: str, *folders: str | Path) -> str:
    """Return the path of a program, from `folders` if any are given; fail with what to install."""
    path = os.pathsep.join(map(str, folders or (os.environ["PATH"], "/usr/sbin")))
    if found := shutil.which(name, path=path):
        return found
    raise RuntimeError(f"There is no {name} in {path}. Install {package}.")


@contextmanager
def guarded_folder() -> Iterator[Path]:
    """Give a folder for machines. It and their programs are gone afterwards, even if we are killed."""
    folder = Path(tempfile.mkdtemp(prefix="backwave-", dir="/tmp"))
    folder.chmod(0o711)
    nothing = subprocess.DEVNULL
    command = ["/bin/sh", "-c", GUARD, "guard", folder]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=nothing, start_new_session=True):
        yield folder


class Machine:
    """A folder, and the programs that run in it. Under root, `unprivileged` runs them as another user."""

    def __init__(self, folder: Path, *, unprivileged: bool = False) -> None:
        self.folder, self.data, self.log = folder, folder / "data", folder / "log"
        self._running: list[subprocess.Popen[bytes]] = []
        self._options: dict[str, object] = {"cwd": folder, "stdin": subprocess.DEVNULL}
        self._options["env"] = {"PATH": "/usr/sbin:/usr/bin:/bin", "HOME": str(folder)}
        folder.mkdir(mode=0o700)
        if unprivileged and os.geteuid() == 0:
            user = pwd.getpwnam(UNPRIVILEGED_USER)
            os.chown(folder, user.pw_uid, user.pw_gid)
            self._options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}

    def write(self, name: str, text: str) -> Path:
        """Write a file for the programs, and return its path."""
        path = self.folder / name
        path.write_text(text)
        path.chmod(0o755)
        return path

    def run(self, *command: str | Path) -> str:
        """Run a program to its end, and return what it said."""
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run(command, check=False, **output, **self._options)
        assert done.returncode == 0, f"{command} failed:\n{done.stdout}"
        return done.stdout

    def start(self, *command: str | Path) -> None:
        """Start a server."""
        with self.log.open("a") as log:
            process = subprocess.Popen(
                command, stdout=log, stderr=log, start_new_session=True, **self._options
            )
        self.write(f"{process.pid}.pid", f"{process.pid}\n")
        self._running.append(process)

    def wait_until[T](self, condition: Callable[[], T]) -> T:
        """Wait for what a server's start should bring about; if that fails, show the end of the log."""

        def looked() -> T:
            assert all(each.poll() is None for each in self._running), self.log.read_text()[-4000:]
            return condition()

        return wait_until(looked, deadline=180, what=lambda: self.log.read_text()[-4000:])

    def end(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Send a signal to all programs, and wait until they have ended."""
        pids = [each.pid for each in self._running] + self._postgres()
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
        wait_until(lambda: not any(map(is_alive, pids)))
        while self._running:
            self._running.pop().wait()
        for file in [*self.folder.glob("*.pid"), self.data / "postmaster.pid"]:
            file.unlink(missing_ok=True)

    def _postgres(self) -> list[int]:
        """Return PostgreSQL's processes: Patroni detaches them, and each has a session of its own."""
        try:
            first = (self.data / "postmaster.pid").read_text().split()[0]
        except FileNotFoundError:
            return []
        children = subprocess.run(["pgrep", "-P", first], capture_output=True, text=True, check=False)
        return [int(pid) for pid in (first, *children.stdout.split())]
