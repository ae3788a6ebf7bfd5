"""Links names to their entries in reference/, so that api.md and the docstrings need no Sphinx markup."""

import re
from collections.abc import Iterable

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.util.nodes import make_refnode

#: Where a name is looked up, in this order. Models come last, because they reuse names such as Limit.
MODULES = [
    "django_backwave",
    "django_backwave.alerts",
    "django_backwave.amqp",
    "django_backwave.exceptions",
    "django_backwave.jobs",
    "django_backwave.operations",
    "django_backwave.reasons",
    "django_backwave.testing",
    "returned",
    "django_backwave.models",
]

#: What the sections of api.md describe, where that differs from their heading.
SECTION_SUBJECTS = {
    "job": "jobs.BackWaveTask",
    "schedule": "schedules",
    "Models": "models",
    "Signals": "signals",
    "Testing": "testing",
}

#: A class name of several words, such as InvalidJob. One word could be the start of a sentence.
CLASS_NAME = re.compile(r"\b((?:[A-Z][a-z]+){2,})\b")


def add_reference_pages(app: Sphinx, page: str, source: list[str]) -> None:
    """Put the pages that api.md links to below it in the sidebar. GitHub would show a toctree as code."""
    if page == "api":
        pages = dict.fromkeys(re.findall(r"\]\((reference/[\w-]+)\.md", source[0]))
        source[0] += "\n".join(["", "```{toctree}", ":hidden:", "", *pages, "```", ""])


def make_link(
    app: Sphinx, page: str, name: str, scopes: Iterable[str], content: nodes.Node
) -> nodes.reference | None:
    """Return a link to the name's entry in the first module or class that has one."""
    entries = app.env.get_domain("py").objects
    for scope in scopes:
        if entry := entries.get(f"{scope}.{name}"):
            return make_refnode(app.builder, page, entry.docname, entry.node_id, content.deepcopy())
    return None


def link_type(
    app: Sphinx, env: BuildEnvironment, node: addnodes.pending_xref, content: nodes.Element
) -> nodes.reference | None:
    """Resolve a type that a signature or a ``Raises:`` section names without its module."""
    if node.get("refdomain") != "py":
        return None
    # Types in signatures don't know their page. Any page in reference/ gives the same relative link.
    return make_link(app, node.get("refdoc", "reference/jobs"), node["reftarget"], MODULES, content)


def scopes_for(code: nodes.literal, subject: str) -> list[str]:
    """Return where to look up a piece of code in the section about ``subject``."""
    text = code.astext()
    if re.match(r"[A-Z][a-z]", text):
        return [subject, *MODULES]
    if not text.isidentifier():
        return [subject, "django_backwave"]
    # A bare word such as ``state`` may belong to anything, unless it heads a table's row.
    cell = code.parent.parent
    return [subject] if isinstance(cell, nodes.entry) and cell is cell.parent[0] else []


def link_overview(app: Sphinx, doctree: nodes.document, page: str) -> None:
    """Link the headings, calls, classes and table rows of api.md to their entries."""
    if page != "api":
        return
    for section in doctree.next_node(nodes.section).findall(nodes.section, include_self=False):
        heading = section[0].astext()
        subject = f"django_backwave.{SECTION_SUBJECTS.get(heading, heading)}"
        for code in list(section.findall(nodes.literal)):
            if isinstance(code.parent, nodes.reference):
                continue
            text = re.sub(r"^(raise |with |django_backwave\.)", "", code.astext())
            name = text.removeprefix("@").partition("(")[0]
            if link := make_link(app, page, name, scopes_for(code, subject), code):
                code.replace_self(link)
        if link := make_link(app, page, heading, MODULES, nodes.Text(heading)):
            section[0][:] = [link]


def link_docstrings(app: Sphinx, doctree: nodes.document, page: str) -> None:
    """Link the classes that a docstring names in its sentences, as in "Raises InvalidJob"."""
    if not page.startswith("reference/"):
        return
    for text in list(doctree.findall(nodes.Text)):
        if not isinstance(text.parent, nodes.paragraph):
            continue
        parts = []
        for part in CLASS_NAME.split(text):
            code = nodes.literal(part, part)
            link = make_link(app, page, part, MODULES, code) if CLASS_NAME.fullmatch(part) else None
            parts.append(link or nodes.Text(part))
        text.parent.replace(text, parts)


def setup(app: Sphinx) -> dict[str, bool]:
    """Register the extension."""
    app.connect("source-read", add_reference_pages)
    app.connect("missing-reference", link_type)
    app.connect("doctree-resolved", link_overview)
    app.connect("doctree-resolved", link_docstrings)
    return {"parallel_read_safe": True, "parallel_write_safe": True}
