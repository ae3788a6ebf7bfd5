"""Installs a recipe's files as an app, and makes it fail halfway."""

import re
import sys
from contextlib import contextmanager
from datetime import timedelta
from importlib import import_module
from unittest.mock import patch

from django.apps import apps
from django.db import OperationalError, connection
from django.test import modify_settings

from django_backwave.testing import run_jobs
from tests.docs.code_blocks import code_blocks


@contextmanager
def installed_shop(page, folder):
    """Write the page's blocks that begin with ``# shop/…`` to files, and yield that app with its tables."""
    (folder / "shop").mkdir()
    (folder / "shop" / "__init__.py").touch()
    for block in code_blocks(page):
        if path := re.match(r"# (shop/\w+\.py)\n", block.code):
            (folder / path[1]).write_text(block.code)

    earlier_modules = pop_shop_modules()
    try:
        with (
            patch.object(sys, "path", [str(folder), *sys.path]),
            patch.dict(apps.all_models, shop={}),
            modify_settings(INSTALLED_APPS={"append": "shop"}),
        ):
            import_module("shop.jobs")
            models = list(apps.get_app_config("shop").get_models())
            with connection.schema_editor() as editor:
                for model in models:
                    editor.create_model(model)
            yield import_module("shop")
            with connection.schema_editor() as editor:
                for model in models:
                    editor.delete_model(model)
    finally:
        pop_shop_modules()
        sys.modules.update(earlier_modules)


def pop_shop_modules():
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.split(".")[0] == "shop"}


@contextmanager
def after_statement(verb, model, action):
    """Call ``action`` once, after the first INSERT, UPDATE, DELETE or SELECT on the model's table."""
    pattern = re.compile(rf"\b{verb} (INTO |FROM |[^()]* FROM )?\W?{model._meta.db_table}\b")
    pending = [action]

    def wrapper(execute, sql, *arguments):
        result = execute(sql, *arguments)
        if pending and pattern.search(sql):
            pending.pop()()
        return result

    with connection.execute_wrapper(wrapper):
        yield
    assert not pending, f"There was no {verb} on {model.__name__}."


def failing_once(verb, model):
    """Raise an error after such a statement, which therefore stays in effect unless it is rolled back."""

    def fail():
        raise OperationalError("The test interrupts the recipe here.")

    return after_statement(verb, model, fail)


def run_with_retries():
    """Run the jobs of the next 24 hours, and return the outcomes of their attempts."""
    return [each.outcome for each in run_jobs(until=timedelta(days=1), raise_errors=False)]
