"""What visitors see is translated."""

import gettext
import re
from pathlib import Path

import pytest
from django.template import Context, Template
from django.utils import translation

import django_backwave
from django_backwave.views import progress
from tests.support.factories import ready_job

PACKAGE = Path(django_backwave.__file__).parent
LANGUAGES = sorted(each.name for each in (PACKAGE / "locale").iterdir() if each.is_dir())


@pytest.mark.parametrize("language", LANGUAGES)
def test_each_catalogue_is_compiled_and_has_all_that_the_bar_shows(language):
    folder = PACKAGE / "locale" / language / "LC_MESSAGES"
    source = (folder / "django.po").read_text(encoding="utf-8")
    pairs = dict(re.findall(r'^msgid "(.+)"\nmsgstr "(.+)"$', source, re.MULTILINE))
    with (folder / "django.mo").open("rb") as file:
        compiled = gettext.GNUTranslations(file)
    assert {text: compiled.gettext(text) for text in pairs} == pairs, "run make messages"
    assert {"progress", *re.findall(r'_\("(.+?)"\)', Path(progress.__file__).read_text())} <= set(pairs)
    assert "Model-translated" in source


@pytest.mark.parametrize(
    ("language", "label"), [("de", "Wartet"), ("pt-br", "Em espera"), ("zh-hans", "等待中")]
)
def test_progress_bar_uses_the_active_language(db, language, label):
    bar = Template("{% load backwave %}{% backwave_progress job %}")
    with translation.override(language):
        assert f">{label}<" in bar.render(Context({"job": ready_job().pk}))
