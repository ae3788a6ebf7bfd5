"""The tutorial works: it is followed from top to bottom, with two terminals and the admin.

A block with a caption is a file, and a console has commands. A block of text is what the worker's terminal
shows next, and a quotation is what a page of the admin shows.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs import walkthrough
from tests.docs.code_blocks import DOCS, ROOT, CodeBlock, code_blocks
from tests.docs.terminal import Terminal, output_pattern

PAGE = DOCS / "tutorial.md"
TEXT = PAGE.read_text()
BLOCKS = list(code_blocks(PAGE))


class TutorialRunner:
    """Does what the page says, and knows how far it has come."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.user = walkthrough.user_environment(Path(sys.executable).parent) | {
            **walkthrough.WARNINGS_AS_ERRORS,
            "PYTHONPATH": str(ROOT),
            "HOME": str(folder),  # gunicorn keeps a socket there
        }
        self.worker: Terminal | None = None
        self.position = 0

    def do_the_quickstart(self) -> None:
        """Leave what the quickstart leaves, without its commands that only look."""
        needed = re.compile(r"startproject|startapp|migrat|first@|--drain")
        for block in walkthrough.QUICKSTART_BLOCKS:
            if block.caption or needed.search(block.code):
                self._follow(block)

    def read_up_to(self, words: str) -> None:
        """Follow all blocks before the next place with these words."""
        end = TEXT.index(words, self.position)
        first, last = (TEXT[:place].count("```") // 2 for place in (self.position, end))
        for block in BLOCKS[first:last]:
            self._follow(block)
        self.position = end + len(words)

    def visit(self, *labels: str) -> None:
        """Click through the admin, and compare the last page with the quotation that follows, if one does."""
        quoted = re.match(r".*\n(?:.+\n)*\n((?:>.*\n)*)", TEXT[self.position :])
        assert quoted
        command = shlex.join(["python", "-m", "tests.docs.admin_visitor", *labels])
        user = self.user | {"DJANGO_SETTINGS_MODULE": "mysite.settings"}
        visitor = Terminal(command, self.folder, user)
        shown = re.sub(r"(?m)^>|[*`]", "", quoted[1])
        assert visitor.wait() == 0, visitor.printed
        assert re.search(output_pattern(shown), visitor.printed), (
            f"{visitor.printed}\nThe page shows:\n{shown}"
        )

    def press_ctrl_c(self) -> None:
        assert self.worker
        assert self.worker.press_ctrl_c() == 0, self.worker.printed
        assert "likely_mistake" not in self.worker.printed

    def _follow(self, block: CodeBlock) -> None:
        if block.caption:
            walkthrough.write_block(block, self.folder)
        elif block.language == "text":
            assert self.worker
            self.worker.wait_for(block.code)
        elif block.language == "console":
            for command, shown in walkthrough.console_commands(block.code):
                self._enter(command, shown)

    def _enter(self, command: str, shown: str) -> None:
        if command.endswith("createsuperuser"):
            command += " --noinput --username ada --email ada@example.com"
        if "--with" in command:
            self.worker = walkthrough.start_worker_and_server(command, shown, self.folder, self.user)
        elif command != "python -m pip install gunicorn":  # the tests' environment has it
            walkthrough.run_in_terminal(command, shown, self.folder, self.user)


@pytest.fixture
def tutorial_runner(tmp_path: Path) -> Iterator[TutorialRunner]:
    reader = TutorialRunner(tmp_path)
    yield reader
    if reader.worker:
        reader.worker.press_ctrl_c()


@pytest.mark.slow
@pytest.mark.only_on("sqlite")
def test_every_step_does_what_the_page_says(tutorial_runner: TutorialRunner) -> None:
    tutorial_runner.do_the_quickstart()

    tutorial_runner.read_up_to("choose *Schedules*, and press *Run now*")
    tutorial_runner.visit("Schedules", "Run now")
    tutorial_runner.read_up_to("Choose *Overview*")
    tutorial_runner.visit("Overview")
    tutorial_runner.read_up_to("Choose *Jobs*, and open the dead-lettered job")
    tutorial_runner.visit("Jobs", "dead-lettered")
    tutorial_runner.read_up_to("press *Requeue job*")
    tutorial_runner.visit("Jobs", "dead-lettered", "Requeue job")
    for _ in range(2):
        tutorial_runner.read_up_to("Press Ctrl-C")
        tutorial_runner.press_ctrl_c()
    tutorial_runner.read_up_to("## Where to go next")
    walkthrough.run_shell_line(
        walkthrough.CHECK_COMMAND, "no issues", tutorial_runner.folder, tutorial_runner.user
    )


def test_systemd_unit_runs_a_command_shown_in_the_tutorial() -> None:
    [started] = re.findall(r"^ExecStart=\S+/(python .*)", TEXT, re.MULTILINE)

    assert f"$ {started}\n" in TEXT
