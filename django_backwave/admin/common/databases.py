"""Which database a page shows, and which sites show the others. ``shards.py`` makes those sites."""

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

#: With more sites than this, their links are folded away.
MOST_UNFOLDED = 8


def slug(alias: str) -> str:
    """Return an alias as it can stand in an address, and in a namespace, which a colon would split."""
    return quote(alias, safe="").replace("%", "~")


def site_name(main: AdminSite, alias: str) -> str:
    """Return the name that the site of a database has."""
    return f"{main.name}-backwave-{slug(alias)}"


def main_of(site: AdminSite) -> AdminSite:
    """Return the project's site from which a database's site was made; any other site is its own."""
    return getattr(site, "backwave_main", site)


def with_own_site() -> list[str]:
    """Return the databases that the main admin may not show. With shards it follows the request's router."""
    with outside():
        usual = [conf.usual_database()] if conf.shards() else []
        return list(dict.fromkeys([*conf.shards(), *watched()[1:], *usual]))


def sites(site: AdminSite) -> dict[str, str]:
    """Return the name of the site for each database that has one in the URLconf."""
    main = main_of(site)
    with outside():
        found = {conf.jobs_database(): main.name}
    for alias in with_own_site():
        if alias in found and alias not in conf.shards():
            continue
        # Not by current_app, which falls back to another site.
        with suppress(NoReverseMatch):
            reverse(f"{site_name(main, alias)}:index")
            found[alias] = site_name(main, alias)
    return found


def are_several(site: AdminSite) -> bool:
    """Whether an operator could take one database for another."""
    return bool(conf.shards()) or len(sites(site)) > 1


def only_here(site: AdminSite, text: object) -> str:
    """Return the message about a pause or a limit, with where it holds."""
    if not are_several(site):
        return str(text)
    where = _("This applies only to the database %(database)s.") % {"database": conf.jobs_database()}
    return f"{text} {where}"


def how_to_get_sites() -> str:
    """Return the advice for a project with shards that has not included their sites."""
    return _("To open the other databases here, include django_backwave.admin.shards.urls() in your URLconf.")


def bar(site: AdminSite, model: str = "overview") -> str:
    """Return the line that names the page's database, with links to a model's list in the others."""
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
    """Whether a database's site shows a model. Schedules belong to the databases to which jobs can go."""
    return model != "schedule" or alias in conf.job_databases()


def _list_in(site: str, model: str) -> str:
    if model == "overview":  # a site need not have the sidebar's entry
        return reverse("admin:app_list", args=["django_backwave"], current_app=site)
    return address(f"{model}_changelist", site=site)


def figures_of(aliases: list[str]) -> list[Figures]:
    """Return a reader for each database. Shards are asked at once, or the waits for silent ones add up."""
    asked = [alias for alias in aliases if alias in conf.shards()]
    if len(asked) > 1:
        with ThreadPoolExecutor(len(asked)) as pool:
            list(pool.map(_ask, asked))
    with outside():  # or an outbox would be judged as the jobs' database
        return [Figures(alias) for alias in aliases]


def _ask(alias: str) -> None:
    with suppress(OperationalError), unless_silent(alias):
        pass
