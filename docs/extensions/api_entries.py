"""Adapts autodoc's entries in reference/, so that they show the public API and nothing private."""

import ast
import inspect
import re
from typing import Any

import django
from django.conf import settings
from django.db.models import Model
from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.util.inspect import stringify_signature

from django_backwave.exceptions import BackWaveError

#: What a signature shows in place of a type that users can't import, or of a default's repr.
PUBLIC_SPELLINGS = {
    "AdminSite(name='admin')": "admin.site",
    "AnyJob": "JobResult | JobHandle | UUID | str",
    "AnyTask": "Task",
    "Function": "Callable",
    "Handler": "Callable[[Message], object]",
    "HasId": "JobResult | JobHandle | Job",
    "MessageIdFunction": "Callable[[Message], str | int | UUID | None]",
    "OnceBlock": "AbstractContextManager[Once]",
    "ResultsById[": "dict[UUID, ",
    "RetryAfter": "float | timedelta | datetime | str | bytes | None",
    "Rows[Row]": "QuerySet[Row] | Manager[Row]",
    "Schedule": "~returned.Schedule",  # not the model
    "Tag": "str | tuple[str, str]",
    "TaskOrName": "Task | celery.Task | str",
}


def set_up_django() -> None:
    """Load the apps, without which models and admin classes can't be imported. There is no database."""
    settings.configure(
        INSTALLED_APPS=[
            "django.contrib.admin",
            "django.contrib.auth",
            "django.contrib.contenttypes",
            "django_backwave",
        ]
    )
    django.setup()


def expose_enqueue_methods() -> None:
    """Give BackWaveTask the ``enqueue`` that editors show. At run time it has Django's docstring."""
    from django_backwave.client import jobs

    tree = ast.parse(inspect.getsource(jobs))
    [definition] = [node for node in ast.walk(tree) if getattr(node, "name", "") == "TypedTask"]
    names = dict(vars(jobs))
    exec(f"from __future__ import annotations\n{ast.unparse(definition)}", names)  # noqa: S102
    for method in ("enqueue", "aenqueue"):
        setattr(jobs.BackWaveTask, method, getattr(names["TypedTask"], method))


def shorten_types(signature: str) -> str:
    """Remove module paths and private type aliases from a signature."""
    signature = re.sub(r": (Unpack\[[\w.]+\]|P\.args|P\.kwargs)", "", signature.replace("typing.", ""))
    signature = re.sub(r"\b([a-z_]+\.)+(?=\w)", "", signature)
    for private, public in PUBLIC_SPELLINGS.items():
        end = r"\b" if private.isidentifier() else ""
        signature = re.sub(rf"\b{re.escape(private)}{end}", public, signature)
    return signature


def format_signature(
    app: Sphinx, kind: str, name: str, target: Any, options: Any, given: str | None, returns: str | None
) -> tuple[str, str] | None:
    """Return an entry's parameters and return type."""
    if kind in ("class", "exception"):
        # A page writes ``autoclass:: JobResult()`` to hide a constructor that only the package calls.
        if not given or given == "()":
            return None
    elif kind not in ("function", "method"):
        return None

    signature = inspect.signature(target)
    shown = [each for each in signature.parameters.values() if each.name not in ("self", "cls")]
    text = shorten_types(stringify_signature(signature.replace(parameters=shown)))
    parameters, _, returns = text.partition(" -> ")

    if inspect.isclass(target):
        returns = ""
    elif awaited := re.fullmatch(r"Coroutine\[Any, Any, (.*)\]", returns):
        returns = awaited[1]  # the entry already says "async"
    elif inspect.isgeneratorfunction(getattr(target, "__wrapped__", None)):
        # The annotation is that of the generator inside ``@contextmanager``.
        returns = returns.replace("Iterator", "AbstractContextManager")
    return parameters, returns


def adapt_docstring(app: Sphinx, kind: str, name: str, target: Any, options: Any, lines: list[str]) -> None:
    """Add an error's code, and cut a model's docstring to its summary: the rest is for maintainers."""
    if not inspect.isclass(target):
        return
    if issubclass(target, BackWaveError):
        lines.insert(1, f'Its ``code`` is ``"{target.code}"``.')
    elif issubclass(target, Model):
        lines[1:] = [""]


def hide_helper_module(app: Sphinx, doctree: nodes.document) -> None:
    """Show the classes of returned.py without a module, because users can't import them."""
    for prefix in list(doctree.findall(addnodes.desc_addname)):
        if prefix.astext() == "returned.":
            prefix.parent.remove(prefix)


def setup(app: Sphinx) -> dict[str, bool]:
    """Register the extension."""
    set_up_django()
    expose_enqueue_methods()
    app.connect("autodoc-process-signature", format_signature)
    app.connect("autodoc-process-docstring", adapt_docstring)
    app.connect("doctree-read", hide_helper_module)
    return {"parallel_read_safe": True, "parallel_write_safe": True}
