"""The admin pages for limits: running jobs, waiting jobs, and operator overrides."""

from __future__ import annotations

from collections import Counter
from datetime import datetime
from typing import TYPE_CHECKING, Any

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied, ValidationError
from django.db.models import Q
from django.http import HttpRequest, HttpResponseRedirect
from django.utils.html import format_html_join
from django.utils.translation import gettext_lazy as _

from django_backwave.admin.common.base import OPERATE, ReadOnlyAdmin
from django_backwave.admin.common.links import address, job_link, linked
from django_backwave.admin.common.number_fields import FractionField, WholeField
from django_backwave.admin.common.table import TEXT, Table
from django_backwave.admin.lazy_imports import later
from django_backwave.base.durations import NOTHING, duration
from django_backwave.base.timestamps import for_users
from django_backwave.conf import jobs_database
from django_backwave.core.bounds import TENANT_LENGTH
from django_backwave.core.user_input import cleaned
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job, Limit
from django_backwave.store.database import clock

if TYPE_CHECKING:
    from django_backwave.admin.common import databases, display
    from django_backwave.admin.jobs import operations
    from django_backwave.client import limits as client_limits
    from django_backwave.core import limits as core_limits
    from django_backwave.monitoring.reads import limits as limit_reads
    from django_backwave.operations import limit_names
    from django_backwave.store.common import pending_jobs
    from django_backwave.store.limits import gates as limit_gates
    from django_backwave.store.operate import limits as limit_store
else:
    client_limits = later("client.limits")
    core_limits = later("core.limits")
    databases = later("admin.common.databases")
    display = later("admin.common.display")
    limit_gates = later("store.limits.gates")
    limit_names = later("operations.limit_names")
    limit_reads = later("monitoring.reads.limits")
    limit_store = later("store.operate.limits")
    operations = later("admin.jobs.operations")
    pending_jobs = later("store.common.pending_jobs")

#: The number of rows in each table on a limit's page.
SHOWN = 20

_GATE = (_("Running"), _("Rate"), _("Closed until"), _("Waiting"))


class NumbersForm(forms.Form):
    """Overrides a limit's numbers. An empty field restores the value declared in code."""

    at_once = WholeField(label=_("Concurrency"), required=False)
    starts = WholeField(label=_("Starts"), required=False)
    per = FractionField(label=_("Period in seconds"), required=False)

    def clean(self) -> None:
        """Validate the numbers in the same way as ``operations.set_limit``."""
        at_once, starts, per = map(self.cleaned_data.get, core_limits.Numbers._fields)
        try:
            self.numbers = client_limits.checked_numbers(at_once, starts, per, "This limit", fewest=0)
        except InvalidJob as error:
            raise ValidationError(str(error).replace("of This", "of this")) from None


@admin.register(Limit)
class LimitAdmin(ReadOnlyAdmin):
    """Lists limits. Each limit has a detail page, and so does each tenant of a limit with ``each``."""

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> Any:
        """Show all limits."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        using = jobs_database()
        at, rules = clock.read(using), {rule.key: rule for rule in limit_reads.rules(using=using)}
        lanes = limit_reads.waiting_by_limit(at, using=using)
        waiting = Counter({name: sum(count for *_names, count in rows) for name, rows in lanes.items()})
        gates = limit_reads.gates(rules, at, using=using)
        running = Counter(
            map(core_limits.limit_of, limit_reads.held(using=using).values_list("gate", flat=True))
        )
        rows: list[Any] = [
            (self._link(name), *_cells(gate, running[name]), f"{waiting[name]:,}", _set_by(rules[name]))
            for name, gate in gates.items()
        ]
        unknown = display.badge(_("seen by no worker"), "warn")
        rows += [(name, unknown, "", "", f"{waiting[name]:,}", "") for name in waiting if name not in rules]
        table = Table(_("Limits"), dict.fromkeys((_("Limit"), *_GATE, _("Settings")), TEXT), rows)
        return self.render(request, "limits", _("Limits"), table=table)

    def changeform_view(
        self,
        request: HttpRequest,
        object_id: str | None = None,
        form_url: str = "",
        extra_context: dict[str, Any] | None = None,
    ) -> Any:
        """Show a limit or one of its tenants, and handle the page's buttons on POST."""
        posted = request.method == "POST"
        if (
            object_id is None
            or not self.has_view_permission(request)
            or (posted and not request.user.has_perm(OPERATE))
        ):
            raise PermissionDenied
        key, using = unquote(object_id), jobs_database()
        usable = "\0" not in key and len(key.partition("/")[2]) <= TENANT_LENGTH
        gate = limit_reads.gates([key], clock.read(using), using=using).get(key) if usable else None
        if gate is None:
            return self._get_obj_does_not_exist_redirect(request, self.opts, object_id)  # type: ignore[attr-defined]
        if cleaned(tenant := request.GET.get("tenant", "")):
            return HttpResponseRedirect(self._url(_found(request, core_limits.limit_of(key), tenant) or key))
        initial = {name: getattr(gate.row, f"set_{name}") for name in core_limits.Numbers._fields}
        form = NumbersForm(request.POST if posted else None, initial=initial)
        if posted and (changed := _operate(request, gate.row.key, form)) is not None:
            if changed:
                text = _("The limit is changed. Running jobs continue.")
                messages.success(request, databases.only_here(self.admin_site, text))
            else:
                messages.warning(request, _("Nothing was changed."))
            return HttpResponseRedirect(request.path)
        return self.render(
            request, "limit", gate.row.key, form=form, gate=gate, **self._contents(request, gate)
        )

    def _contents(self, request: HttpRequest, gate: core_limits.Gate) -> dict[str, Any]:
        key, using = gate.row.key, jobs_database()
        rows = Limit.objects.using(using).in_bulk([key, core_limits.limit_of(key)])
        rule = rows[core_limits.limit_of(key)]
        lanes = limit_reads.waiting_by_limit(gate.at, using=using).get(rule.key, [])
        lanes = [
            each
            for each in lanes
            if key in (rule.key, core_limits.lane_of(rule.key, core_limits.tenant_of(each[0])))
        ]
        places = limit_reads.held(using=using).filter(
            limit_gates.under(key, "gate") if key == rule.key else Q(gate=key)
        )
        values = (*_cells(gate, places.count()), f"{sum(count for *_names, count in lanes):,}")
        facts = [
            *zip(_GATE, values, strict=True),
            (_("Settings"), _set_by(rows.get(key), rule)),
            (_("In the code"), _in_words(core_limits.Numbers(rule.at_once, rule.starts, rule.per))),
        ]
        facts += self._together_with(gate)
        tables = [self._tenants(gate, lanes)] if gate.row.each else []
        if request.user.has_perm("django_backwave.view_job"):
            share = max(1, SHOWN // max(1, len(lanes)))
            heads = (
                pending_jobs.in_lane(queue, lane, using).values_list("pk", flat=True)[:share]
                for lane, queue, _count in lanes[:SHOWN]
            )
            tables += [
                self._jobs(request, _("Running jobs"), [place.job_id for place in places[:SHOWN]], gate.at),
                self._jobs(
                    request,
                    _("Next jobs in the longest lanes"),
                    [pk for ids in heads for pk in ids],
                    gate.at,
                ),
            ]
        return {
            "facts": facts,
            "tables": [table for table in tables if table.rows],
            "doubts": [doubt.text for doubt in limit_names.if_unused(key, using)],
            "is_closed": limit_store.closings(key, gate.at, using=using).exists(),
        }

    def _together_with(self, gate: core_limits.Gate) -> list[tuple[Any, Any]]:
        """Return a row that lists the other limits on the same jobs, since one of them may be blocking."""
        using, name = jobs_database(), core_limits.limit_of(gate.row.key)
        limit_sets = limit_reads.limits_of_jobs(using=using).values()
        names = {each for limits in limit_sets if name in limits for each in limits}
        others = limit_reads.gates(sorted(names - {name}), gate.at, using=using)
        shown = (
            (
                self._link(key),
                "" if other.row.each or other.room(1) else display.badge(_("blocked now"), "warn"),
            )
            for key, other in others.items()
        )
        return [(_("Together with"), format_html_join(", ", "{} {}", shown))] if others else []

    def _tenants(self, gate: core_limits.Gate, lanes: list[tuple[str, str, int]]) -> Table:
        """Return a table of the tenants with the most waiting jobs, plus closed and overridden tenants."""
        using, waiting = jobs_database(), Counter[str]()
        for lane, _queue, count in lanes:
            waiting[core_limits.lane_of(gate.row.key, core_limits.tenant_of(lane))] += count
        special = Q(set_at_once__isnull=False) | Q(set_starts__isnull=False) | Q(closed_until__gt=gate.at)
        special_tenants = (
            Limit.objects.using(using)
            .filter(limit_gates.under(gate.row.key, "key"), special)
            .exclude(pk=gate.row.key)
        )
        keys = [
            *dict(waiting.most_common(SHOWN)),
            *special_tenants.order_by("pk").values_list("pk", flat=True)[: 10 * SHOWN],
        ]
        rows = [
            (self._link(lane), *_cells(tenant_gate, tenant_gate.held), f"{waiting[lane]:,}")
            for lane, tenant_gate in limit_reads.gates(keys, gate.at, using=using).items()
        ]
        return Table(_("Tenants"), dict.fromkeys((_("Lane"), *_GATE), TEXT), rows)

    def _jobs(self, request: HttpRequest, title: Any, ids: list[Any], at: datetime) -> Table:
        site = self.admin_site
        visible: Any = (
            site.get_model_admin(Job).get_queryset(request) if site.is_registered(Job) else Job.objects.none()
        )
        jobs = visible.only("name", "lane", "queue", "worker", "due_at", "started_at").in_bulk(ids)
        rows = [
            (
                job_link(job.pk, site.name),
                display.name_and_queue(job),
                (job.lane or "").removesuffix("/"),
                display.two_lines(
                    display.relative((job.worker and job.started_at) or job.due_at, at), job.worker
                ),
            )
            for job in filter(None, map(jobs.get, ids))
        ]
        return Table(title, dict.fromkeys((_("Job"), _("Name"), _("Lane"), _("Since")), TEXT), rows)

    def _url(self, key: str) -> str:
        return address("limit_change", key, site=self.admin_site.name)

    def _link(self, key: str) -> Any:
        return linked(self._url(key), display.breaking(key))


def _found(request: HttpRequest, limit: str, tenant: str) -> str | None:
    """Return the key for a tenant name that the user typed, or None if invalid. Shows any warnings."""
    try:
        key = limit_names.key_of(limit, tenant, jobs_database())
        _warn(request, key)
    except InvalidJob as error:
        messages.error(request, str(error))
        return None
    return key


def _warn(request: HttpRequest, key: str) -> None:
    """Show the warnings about a limit key. Raises InvalidJob for a tenant that no job can have."""
    doubts = dict(limit_names.doubts(key, jobs_database()))
    if limit_names.IMPOSSIBLE in doubts:
        raise InvalidJob(doubts[limit_names.IMPOSSIBLE])
    for text in doubts.values():
        messages.warning(request, text)


def _operate(request: HttpRequest, key: str, form: NumbersForm) -> bool | None:
    """Apply the pressed button. Return whether anything changed, or None if the form has errors."""
    actor, using = operations.actor_of(request), jobs_database()
    if "_open" in request.POST:
        return limit_store.reopen(key, actor=actor, using=using)
    if "_reset" in request.POST:
        return limit_store.set_numbers(key, core_limits.Numbers(), keep=False, actor=actor, using=using)
    if not form.is_valid():
        return None
    try:
        if form.numbers != core_limits.Numbers():
            _warn(request, key)
    except InvalidJob as error:
        form.add_error(None, str(error))
        return None
    return limit_store.set_numbers(key, form.numbers, keep=False, actor=actor, using=using)


def _cells(gate: core_limits.Gate, running: int) -> tuple[Any, Any, Any]:
    at_once, until = gate.numbers.at_once, gate.row.closed_until
    text = _("%(running)s; each may run %(most)s") if gate.row.each else _("%(running)s of %(most)s")
    places: Any = NOTHING if at_once is None else text % {"running": running, "most": at_once}
    closed = (
        display.instant_and_relative(for_users(until), gate.at) if until and gate.closed_for > 0 else NOTHING
    )
    return (
        display.badge(_("stopped"), "bad") if at_once == 0 else places,
        _pace(gate.numbers) or NOTHING,
        closed,
    )


def _pace(numbers: core_limits.Numbers) -> str:
    return (
        _("%(starts)s starts in %(per)s") % {"starts": numbers.starts, "per": duration(numbers.per)}
        if numbers.starts
        else ""
    )


def _in_words(numbers: core_limits.Numbers) -> Any:
    at_once = _("%(most)s at a time") % {"most": numbers.at_once} if numbers.at_once else ""
    return ", ".join(filter(None, [at_once, _pace(numbers)])) or _("unlimited")


def _set_by(*rows: Limit | None) -> Any:
    if rows[-1] and rows[-1].jobs == []:
        return display.badge(_("no longer in the code"), "quiet")
    for row in rows:
        if row and (row.set_at_once is not None or row.set_starts):
            return _("set by %(actor)s") % {"actor": row.set_by or _("the application")}
    return _("from code")
