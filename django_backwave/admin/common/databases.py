"""Finds the database that a page shows, and the admin sites (from ``shards.py``) of the other databases."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from urllib.parse import quote

from django.contrib.admin import AdminSite
from django.db import OperationalError
from django.template.loader import render_to_string
from django.urls import NoReverseMatch, reverse
from django.utils.translation import gettext as _

from django_backwave import conf
from django_backwave.admin.common.links import address
from django_backwave.admin.common.routing import outside
from django_backwave.monitoring.reads.metrics import Figures
from django_backwave.store.database.aliases import watched
from django_backwave.store.database.unresponsive import unless_silent

#: With more links than this, the database bar is collapsed.
MOST_UNFOLDED = 8


def slug(alias: str) -> str:
    """Escape a database alias for use in a URL and in a URL namespace, where a colon is a separator."""
    return quote(alias, safe="").replace("%", "~")


def site_name(main: AdminSite, alias: str) -> str:
    """Return the name of a database's admin site."""
    return f"{main.name}-backwave-{slug(alias)}"


def main_of(site: AdminSite) -> AdminSite:
    """Return the project's site that a DatabaseSite was copied from. Any other site is returned as is."""
    return getattr(site, "backwave_main", site)


def with_own_site() -> list[str]:
    """Return the aliases that need their own admin site.

    With shards, that includes the usual database, because the router decides which one the main site shows.
    """
    with outside():
        usual = [conf.usual_database()] if conf.shards() else []
        return list(dict.fromkeys([*conf.shards(), *watched()[1:], *usual]))


def sites(site: AdminSite) -> dict[str, str]:
    """Map each database alias to the name of its admin site, if the URLconf includes that site."""
    main = main_of(site)
    with outside():
        found = {conf.jobs_database(): main.name}
    for alias in with_own_site():
        if alias in found and alias not in conf.shards():
            continue
        # Reverse by the site's own namespace, because current_app would fall back to another site.
        with suppress(NoReverseMatch):
            reverse(f"{site_name(main, alias)}:index")
            found[alias] = site_name(main, alias)
    return found


def are_several(site: AdminSite) -> bool:
    """Whether the project has shards or several database sites, so that pages must name their database."""
    return bool(conf.shards()) or len(sites(site)) > 1


def only_here(site: AdminSite, text: object) -> str:
    """With several databases, append to a message which database the change applies to."""
    if not are_several(site):
        return str(text)
    where = _("This applies only to the database %(database)s.") % {"database": conf.jobs_database()}
    return f"{text} {where}"


def how_to_get_sites() -> str:
    """Return the hint for a project that has shards, but has not added their sites to its URLconf."""
    return _("To open the other databases here, include django_backwave.admin.shards.urls() in your URLconf.")


def bar(site: AdminSite, model: str = "overview") -> str:
    """Render the bar that names the page's database and links to the same list in the other databases."""
    if not are_several(site):
        return ""
    main = main_of(site)
    with outside():
        label = _("%(database)s (main admin)") % {"database": conf.jobs_database()}
    links = [(label, _list_in(main.name, model), site is main)]
    links += [
        (alias, _list_in(name, model if has_page(alias, model) else "overview"), name == site.name)
        for alias, name in sites(site).items()
        if name != main.name
    ]
    context = {
        "database": conf.jobs_database(),
        "covers_all": model == "overview" and site is main,
        "links": links if len(links) > 1 else [],
        "is_long": len(links) > MOST_UNFOLDED,
        "advice": how_to_get_sites(),
    }
    return render_to_string("admin/django_backwave/databases.html", context)


def has_page(alias: str, model: str) -> bool:
    """Whether a database's site has a page for a model. Only databases that hold jobs have schedules."""
    return model != "schedule" or alias in conf.job_databases()


def _list_in(site: str, model: str) -> str:
    if model == "overview":  # the site may not have registered OverviewAdmin
        return reverse("admin:app_list", args=["django_backwave"], current_app=site)
    return address(f"{model}_changelist", site=site)


def figures_of(aliases: list[str]) -> list[Figures]:
    """Return a metrics reader for each database.

    Shards are probed concurrently first, so that the timeouts of unresponsive ones don't add up.
    """
    shard_aliases = [alias for alias in aliases if alias in conf.shards()]
    if len(shard_aliases) > 1:
        with ThreadPoolExecutor(len(shard_aliases)) as pool:
            list(pool.map(_ask, shard_aliases))
    with outside():  # otherwise an outbox's database would be treated as the jobs' database
        return [Figures(alias) for alias in aliases]


def _ask(alias: str) -> None:
    with suppress(OperationalError), unless_silent(alias):
        pass
