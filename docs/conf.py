"""How Sphinx builds these pages; `make docs` runs it, with warnings as errors."""

from __future__ import annotations

import html
import sys
from pathlib import Path
from typing import Any

from docutils import nodes

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))
sys.path.insert(0, str(HERE / "extensions"))

from django_backwave import __version__  # noqa: E402 - it needs the path

project = "django-backwave"
author = "django-backwave contributors"
project_copyright = "django-backwave contributors; BSD-3-Clause"
version = release = __version__

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinxcontrib.mermaid",
    "api_entries",
    "api_links",
]
source_suffix = {".md": "markdown"}
myst_enable_extensions = ["alert", "attrs_block", "colon_fence", "deflist"]
myst_fence_as_directive = ["mermaid"]  # GitHub draws such a fence too
myst_heading_anchors = 3  # links to headings are those of GitHub, so that pages read well there, too
exclude_patterns: list[str] = []

autodoc_member_order = "bysource"
autodoc_typehints = "none"  # api_entries adds the types; autodoc would list each overload, with private names
napoleon_attr_annotations = False
python_maximum_signature_line_length = 80
toc_object_entries_show_parents = "hide"
smartquotes_action = "De"  # no curly quotes: in docstrings, quotes mark strings that readers copy

# Other projects' types get no link, because their inventories would have to be downloaded. Any other type
# without an entry fails the build: give it one, or add it to PUBLIC_SPELLINGS in extensions/api_entries.py.
EXTERNAL_TYPES = [
    *("AbstractContextManager", "Collection", "Counter", "UUID", "date", "datetime", "timedelta", "tzinfo"),
    *("AdminSite", "HttpRequest", "Manager", "Model", "QuerySet", "Task", "URLResolver"),
    *("celery.Task", "Metric"),
    "Row",  # a type variable
]
nitpick_ignore = [("py:class", name) for name in EXTERNAL_TYPES]

html_theme = "furo"
html_title = f"django-backwave {__version__}"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_show_sourcelink = False
html_show_sphinx = False
pygments_style = "friendly"
pygments_dark_style = "monokai"

# Wider tables compare things side by side, so on a phone they scroll instead.
MAX_STACKED_COLUMNS = 4


def inline_pictures(app: Any, doctree: nodes.document, _: str) -> None:
    """Put SVG files into the page itself, so that their colours follow its light or dark theme."""
    if app.builder.format != "html":
        return
    for image in list(doctree.findall(nodes.image)):
        if image["uri"].endswith(".svg"):
            svg = (HERE / image["uri"]).read_text()
            image.replace_self(nodes.raw("", f'<div class="picture">{svg}</div>', format="html"))


def label_table_cells(app: Any, doctree: nodes.document, _: str) -> None:
    """Give each cell its column's heading, which site.css shows when a phone stacks the cells of a row."""
    for table in doctree.findall(nodes.table):
        headings, *rows = table.findall(nodes.row)
        if len(headings) > MAX_STACKED_COLUMNS:
            continue
        table["classes"].append("stacked")
        for row in rows:
            for heading, cell in zip(headings, row, strict=True):
                if heading.astext() and cell.astext():
                    label = f'<span data-heading="{html.escape(heading.astext())}"></span>'
                    cell[0].insert(0, nodes.raw("", label, format="html"))


def setup(app: Any) -> dict[str, bool]:
    """Take part in the build."""
    app.connect("doctree-resolved", inline_pictures)
    app.connect("doctree-resolved", label_table_cells)
    return {"parallel_read_safe": True, "parallel_write_safe": True}
