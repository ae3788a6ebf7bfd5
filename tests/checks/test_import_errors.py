"""The check E002 shows why a dotted path in the settings can't be imported."""

import sys

import pytest
from django.core.checks import run_checks

from django_backwave.checks import check_settings

PATH = "shop_hooks.handle"


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("import missing_library", "ModuleNotFoundError: No module named 'missing_library'"),
        ("{}['API_KEY']", "KeyError: 'API_KEY'"),
        ("", 'ImportError: Module "shop_hooks" does not define a "handle" attribute/class'),
    ],
)
@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("TENANTS", PATH),
        ("ALERT", PATH),
        ("ON_DEAD_LETTER", PATH),
        ("AROUND", ["json.dumps", PATH]),
        ("ON_ENQUEUE", (PATH,)),
    ],
)
def test_the_error_of_the_import_is_shown(
    key, value, source, error, settings, tmp_path, monkeypatch, request
):
    (tmp_path / "shop_hooks.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    request.addfinalizer(lambda: sys.modules.pop("shop_hooks", None))
    settings.BACKWAVE = {key: value}

    [message] = [each for each in run_checks() if each.id == "django_backwave.E002"]

    assert message.msg == f"BACKWAVE[{key!r}] names {PATH!r}, which can't be imported: {error}"
    assert 'shell -c "import shop_hooks"' in message.hint


def test_each_misspelt_path_of_a_list_is_named(settings):
    settings.BACKWAVE = {"AROUND": ["nowhere.at.all", "json.gone"]}

    first, second = check_settings()

    assert "'nowhere.at.all', which can't be imported: ModuleNotFoundError" in first.msg
    assert "'json.gone', which can't be imported: ImportError" in second.msg


def test_a_name_without_a_module_gets_the_rule(settings):
    settings.BACKWAVE = {"ALERT": "notify"}

    [message] = check_settings()

    assert message.hint.startswith("It must be the dotted path of a function")
