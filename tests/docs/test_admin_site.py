"""The manual's example of a project's own ``AdminSite`` works as it is written."""

import re
from html import unescape
from types import ModuleType

import pytest
from django.contrib.admin.sites import all_sites

from django_backwave import admin, models
from tests.admin.conftest import job_with_secrets, staff_client
from tests.docs.code_blocks import DOCS, code_blocks

pytestmark = pytest.mark.django_db

PAGE = DOCS / "admin.md"


@pytest.fixture
def documented_admin_site(settings):
    [example] = [block.code for block in code_blocks(PAGE) if "AdminSite(" in block.code]
    urls = ModuleType("urls")
    exec(example, vars(urls))  # noqa: S102
    settings.ROOT_URLCONF = urls
    yield urls.site
    all_sites.discard(urls.site)


def test_a_superuser_gets_the_overview_and_can_follow_its_links(documented_admin_site):
    job, client = job_with_secrets("dead"), staff_client("root", superuser=True)

    overview = client.get("/ops/django_backwave/overview/", follow=True)

    assert 'id="bw-overview"' in overview.text
    links = set(re.findall('href="(/ops/django_backwave/.*?)"', overview.text))
    assert "/ops/django_backwave/job/" in links
    for link in (*links, f"/ops/django_backwave/job/{job.pk}/change/"):
        assert client.get(unescape(link), follow=True).status_code == 200, link


def test_the_optional_pages_are_named_as_the_manual_says():
    [line] = [each for each in PAGE.read_text().splitlines() if each.startswith("The other pages are")]
    names = {"Job", "Overview", *re.findall(r"`(\w+)`", line.replace("Admin`", "`"))}

    assert {f"{getattr(models, name).__name__}Admin" for name in names} == set(admin.__all__)
