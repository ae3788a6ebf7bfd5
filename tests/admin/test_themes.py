"""Themes that replace the admin's own templates: the blocks of theirs that matter to our pages."""

from __future__ import annotations

import copy
import re
from collections import defaultdict
from html.parser import HTMLParser

import pytest
from django.conf import settings
from django.contrib import admin
from django.test import override_settings

from django_backwave.admin import JobAdmin
from tests.admin.conftest import admin_url
from tests.support.factories import ready_job

pytestmark = pytest.mark.django_db

#: As django-unfold has it: the row of buttons to save stands outside of the content.
UNFOLD = """
{% extends "admin/base_site.html" %}{% load admin_modify %}
{% block content %}<form></form>{% endblock %}
{% block footer %}{% block submit_buttons_bottom %}{% submit_row %}{% endblock %}{% endblock %}
"""

#: As django-grappelli has it: the pages' links stand above the list, and below it unless that is empty.
GRAPPELLI = """
{% extends "admin/base_site.html" %}{% load admin_list %}
{% block content %}
{% block pagination_top %}{% pagination cl %}{% endblock %}
<form method="post">{% block result_list %}{% result_list cl %}{% endblock %}</form>
{% if cl.result_count %}{% block pagination_bottom %}{% pagination cl %}{% endblock %}{% endif %}
{% endblock %}
"""

#: As django-jazzmin has it: one form holds all filters and the search.
JAZZMIN = """
{% extends "admin/base_site.html" %}{% load admin_list %}
{% block content %}
<form method="get">{% for spec in cl.filter_specs %}{% admin_list_filter cl spec %}{% endfor %}
<input type="text" name="q"><button type="submit">Search</button></form>
{% endblock %}
"""


def override_templates(**templates):
    """Put these in the place of the admin's templates."""
    [engine] = copy.deepcopy(settings.TEMPLATES)
    theirs = {f"admin/{name}.html": text for name, text in templates.items()}
    engine["APP_DIRS"] = False
    engine["OPTIONS"]["loaders"] = [
        ("django.template.loaders.locmem.Loader", theirs),
        "django.template.loaders.app_directories.Loader",
    ]
    return override_settings(TEMPLATES=[engine])


def test_job_page_has_no_save_button_with_unfold(superuser):
    job = ready_job()

    with override_templates(change_form=UNFOLD):
        page = superuser.get(admin_url("job", "change", job.pk)).content.decode()

    assert "Cancel job" in page
    assert 'name="_save"' not in page


def test_job_list_has_one_next_link_and_one_cancel_all_with_grappelli(superuser, monkeypatch):
    monkeypatch.setattr("django_backwave.admin.jobs.views.JobAdmin.list_per_page", 2)
    for _ in range(3):
        ready_job()

    with override_templates(change_list=GRAPPELLI):
        page = superuser.get(admin_url("job", "changelist")).content.decode()

    assert page.count('rel="next"') == page.count("Cancel all…") == 1


class FormFieldParser(HTMLParser):
    """Collects what each form of a page sends; a form within another is none to a browser."""

    def __init__(self, page):
        super().__init__()
        self.inside, self.sent = None, defaultdict(list)
        self.feed(page)

    def handle_starttag(self, tag, attrs):
        given = dict(attrs)
        if tag == "form":
            assert self.inside is None, "a form within a form"
            self.inside = given.get("id", "theirs")
        elif tag == "input" and "name" in given and (form := given.get("form", self.inside)):
            self.sent[form].append((given["name"], given.get("value", "")))

    def handle_endtag(self, tag):
        if tag == "form":
            self.inside = None


@pytest.mark.parametrize("templates", [{}, {"change_list": JAZZMIN}], ids=["django", "jazzmin"])
def test_filter_and_search_forms_preserve_the_active_filters(superuser, templates):
    with override_templates(**templates):
        page = superuser.get(admin_url("job", "changelist") + "?state=ready&queue=mail").content.decode()

    sent = FormFieldParser(page).sent
    assert [field for field in sent["bw-filters"] if field[1]] == [("queue", "mail")]
    assert ("name", "") in sent["bw-filters"]
    assert '<select form="bw-filters" name="state"' in page
    assert '<option value="ready" selected>' in page
    if templates:
        assert sent["theirs"] == [("state", "ready"), ("queue", "mail"), ("q", "")]


@pytest.mark.parametrize("templates", [{}, {"change_list": JAZZMIN}], ids=["django", "jazzmin"])
def test_the_filters_have_one_button_and_rare_ones_are_folded_unless_in_use(superuser, templates):
    with override_templates(**templates):
        page = superuser.get(admin_url("job", "changelist") + "?until=2026-03-01").text

    shown, folded = (re.findall('<label for="bw-filter-(.*?)"', part) for part in page.split("More filters"))
    assert shown == ["state", "queue", "name", "error", "until"]
    assert {"waits", "since"} <= set(folded)
    assert page.count('<button type="submit" form="bw-filters"') == 1


def test_a_list_with_only_rare_filters_folds_nothing(superuser):
    page = superuser.get(admin_url("lease", "changelist")).text

    assert 'for="bw-filter-worker"' in page
    assert "More filters" not in page


def test_a_subclass_keeps_its_own_filter_beside_the_form(superuser, monkeypatch):
    class Urgent(admin.SimpleListFilter):
        title = parameter_name = "urgent"

        def lookups(self, request, model_admin):
            return [("yes", "Only urgent jobs")]

        def queryset(self, request, queryset):
            return queryset.filter(priority__gt=0) if self.value() else queryset

    monkeypatch.setattr(JobAdmin, "list_filter", (Urgent, *JobAdmin.list_filter))
    urgent, _ = ready_job(priority=5), ready_job()

    response = superuser.get(admin_url("job", "changelist"), {"urgent": "yes", "state": "due"})

    assert list(response.context["cl"].result_list) == [urgent]
    assert "Only urgent jobs" in response.text
    assert ("urgent", "yes") in FormFieldParser(response.text).sent["bw-filters"]
    assert response.text.count('<button type="submit" form="bw-filters"') == 1


def test_the_search_box_has_a_label(superuser):
    assert 'for="searchbar">Search jobs</label>' in superuser.get(admin_url("job", "changelist")).text
