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
from django_backwave.admin.common.links import admin_url
from django_backwave.admin.common.routing import original_routing
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.store.database.aliases import aliases_with_jobs
from django_backwave.store.database.unresponsive import fail_if_unresponsive

#: If the navigation bar for switching databases has more links than this, they are collapsed.
MAX_EXPANDED_LINKS = 8


def alias_slug(alias: str) -> str:
    """Escape a database alias for use in a URL and in a URL namespace, where a colon is a separator."""
    return quote(alias, safe="").replace("%", "~")


def database_site_name(main: AdminSite, alias: str) -> str:
    """Return the name of a database's admin site."""
    return f"{main.name}-backwave-{alias_slug(alias)}"


def main_site_of(site: AdminSite) -> AdminSite:
    """Return the project's site that a DatabaseSite was copied from. Any other site is returned as is."""
    return getattr(site, "backwave_main", site)


def aliases_with_own_site() -> list[str]:
    """Return the database aliases that need a separate admin site.

    These are the shards, and the other databases with an outbox or inbox. With shards, the usual jobs'
    database needs a site too, because the project's router may point the main site to a shard.
    """
    with original_routing():
        usual = [conf.usual_database()] if conf.shards() else []
        return list(dict.fromkeys([*conf.shards(), *aliases_with_jobs()[1:], *usual]))


def site_names_by_alias(site: AdminSite) -> dict[str, str]:
    """Map each database alias to the name of its admin site, if the URLconf includes that site."""
    main = main_site_of(site)
    with original_routing():
        found = {conf.jobs_database(): main.name}
    for alias in aliases_with_own_site():
        if alias in found and alias not in conf.shards():
            continue
        # Test whether the site is in the URLconf. Reversing "admin:index" with current_app would not tell,
        # because Django then falls back to another admin site.
        with suppress(NoReverseMatch):
            reverse(f"{database_site_name(main, alias)}:index")
            found[alias] = database_site_name(main, alias)
    return found


def has_several_databases(site: AdminSite) -> bool:
    """Whether the project has shards or several database sites, so that pages must name their database."""
    return bool(conf.shards()) or len(site_names_by_alias(site)) > 1


def append_database_to_message(site: AdminSite, text: object) -> str:
    """Append "This applies only to the database X" to a message, if the project has several databases."""
    if not has_several_databases(site):
        return str(text)
    where = _("This applies only to the database %(database)s.") % {"database": conf.jobs_database()}
    return f"{text} {where}"


def missing_sites_hint() -> str:
    """Return the hint for a project that has shards, but has not added their sites to its URLconf."""
    return _("To open the other databases here, include django_backwave.admin.shards.urls() in your URLconf.")


def render_database_bar(site: AdminSite, model: str = "overview") -> str:
    """Render the navigation bar that names the current database and links to this page in the others."""
    if not has_several_databases(site):
        return ""
    main = main_site_of(site)
    with original_routing():
        label = _("%(database)s (main admin)") % {"database": conf.jobs_database()}
    links = [(label, _changelist_url(main.name, model), site is main)]
    links += [
        (
            alias,
            _changelist_url(name, model if database_has_admin_page(alias, model) else "overview"),
            name == site.name,
        )
        for alias, name in site_names_by_alias(site).items()
        if name != main.name
    ]
    context = {
        "database": conf.jobs_database(),
        "covers_all": model == "overview" and site is main,
        "links": links if len(links) > 1 else [],
        "is_long": len(links) > MAX_EXPANDED_LINKS,
        "advice": missing_sites_hint(),
    }
    return render_to_string("admin/django_backwave/databases.html", context)


def database_has_admin_page(alias: str, model: str) -> bool:
    """Whether a database's site has a page for a model. Only databases that hold jobs have schedules."""
    return model != "schedule" or alias in conf.all_job_databases()


def _changelist_url(site: str, model: str) -> str:
    if model == "overview":  # the site may not have registered OverviewAdmin
        return reverse("admin:app_list", args=["django_backwave"], current_app=site)
    return admin_url(f"{model}_changelist", site=site)


def metrics_readers(aliases: list[str]) -> list[Metrics]:
    """Return a metrics reader for each database.

    The shards are first checked concurrently for whether they respond. Otherwise the page would wait for the
    timeout of each unresponsive shard, one after another.
    """
    shard_aliases = [alias for alias in aliases if alias in conf.shards()]
    if len(shard_aliases) > 1:
        with ThreadPoolExecutor(len(shard_aliases)) as pool:
            list(pool.map(_check_shard_responds, shard_aliases))
    # Ignore which database this site has selected. On the site of an outbox's database, the readers would
    # otherwise treat that database as the jobs' database.
    with original_routing():
        return [Metrics(alias) for alias in aliases]


def _check_shard_responds(alias: str) -> None:
    with suppress(OperationalError), fail_if_unresponsive(alias):
        pass
