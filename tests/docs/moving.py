"""Gives a reader's project the recipes that move another queue's waiting jobs."""

import re

from tests.docs.code_blocks import DOCS, code_blocks, find_code_block

PAGE = "moving-jobs.md"


def add_recipes(project, module, function):
    """Add the page's files, with a command that calls this recipe."""
    for block in code_blocks(DOCS / PAGE):
        path = project.app_folder / re.match(r"# shop/(\S+)\n", block.code)[1]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(block.code)
    command = find_code_block(PAGE, "class Command").replace("move_from_huey", module)
    path = project.app_folder / "management" / "commands" / "move_old_jobs.py"
    path.write_text(command.replace("move_huey_tasks", function))


def lines_left_behind(output):
    return [line for line in output.splitlines() if line.startswith("Left behind: ")]
