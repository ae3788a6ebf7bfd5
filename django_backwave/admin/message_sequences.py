"""The messages that wait in sequences. Deleting one lets those behind it go on."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.db.models import Model, Q, QuerySet
from django.http import HttpRequest
from django.utils.safestring import SafeString
from django.utils.text import Truncator
from django.utils.translation import gettext_lazy as _

from django_backwave.admin.common.base import VIEW_PAYLOAD, ListedAdmin
from django_backwave.admin.common.filters import TypedFilter
from django_backwave.admin.common.links import address
from django_backwave.admin.common.paging import Walk
from django_backwave.admin.lazy_imports import later
from django_backwave.base.durations import NOTHING
from django_backwave.conf import jobs_database
from django_backwave.core.bridge import SEQUENCE_LENGTH
from django_backwave.models import Outgoing

if TYPE_CHECKING:
    from django_backwave.admin.common import display
    from django_backwave.admin.jobs import operations
    from django_backwave.amqp import sequences
    from django_backwave.amqp.store import message_sequences as sequence_store
else:
    display = later("admin.common.display")
    operations = later("admin.jobs.operations")
    sequence_store = later("amqp.store.message_sequences")
    sequences = later("amqp.sequences")

#: The characters of a body that the list shows.
SHOWN = 200


class SequenceFilter(TypedFilter):
    """The messages of one sequence."""

    title = _("sequence")
    parameter_name = "sequence"
    longest = SEQUENCE_LENGTH


@admin.register(Outgoing)
class OutgoingAdmin(ListedAdmin):
    """Lists unsent messages, oldest first."""

    list_display = ("sequence_column", "published", "message_column", "refusal_column")
    list_display_links = None
    list_filter = (SequenceFilter,)
    ordering = ("pk",)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Read messages only for those who may see them."""
        rows = super().get_queryset(request)
        return rows if request.user.has_perm(VIEW_PAYLOAD) else rows.defer("message")

    def get_walk(self, values: dict[str, str | None]) -> Walk:
        """Return the way in the order of sending."""
        return Walk(descending=False, tracks=(Q(sequence=values["sequence"]) if values["sequence"] else Q(),))

    def prepare(self, request: HttpRequest, rows: Sequence[Any]) -> None:
        """Add whether this user may read messages."""
        super().prepare(request, rows)
        for row in rows:
            row.readable = request.user.has_perm(VIEW_PAYLOAD)

    def leads_to(self, object_id: str) -> str:
        """Lead to the list."""
        return address("outgoing_changelist", site=self.admin_site.name)

    def has_delete_permission(self, request: HttpRequest, obj: Model | None = None) -> bool:
        """Allow it, because a message that can never be sent would hold its sequence for ever."""
        return request.user.has_perm("django_backwave.delete_outgoing")

    def delete_model(self, request: HttpRequest, obj: Outgoing) -> None:
        """Discard one message."""
        sequence_store.discard(
            [obj.pk], sequences.flush_of, actor=operations.actor_of(request), using=jobs_database()
        )

    def delete_queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> None:
        """Discard the ticked messages."""
        numbers = list(queryset.values_list("pk", flat=True))
        sequence_store.discard(
            numbers, sequences.flush_of, actor=operations.actor_of(request), using=jobs_database()
        )

    @admin.display(description=_("sequence"))
    def sequence_column(self, row: Outgoing) -> SafeString:
        """The sequence, and the message's number."""
        return display.two_lines(row.sequence, f"#{row.pk}")

    @admin.display(description=_("published"))
    def published(self, row: Any) -> SafeString:
        """When the application published it."""
        return display.when(row.created_at, row.read_at)

    @admin.display(description=_("message"))
    def message_column(self, row: Any) -> SafeString:
        """Where it goes, and the beginning of its body."""
        if not row.readable:
            return display.hidden("view_payload")
        fields = row.message if isinstance(row.message, dict) else {}
        body = Truncator(
            "base64: " * bool(fields.get("base64")) + str(fields.get("body", row.message))
        ).chars(SHOWN)
        return display.two_lines(
            f"{fields.get('exchange') or '(default)'} → {fields.get('routing_key')}", body
        )

    @admin.display(description=_("last attempt"))
    def refusal_column(self, row: Any) -> SafeString | str:
        """Why it was not sent."""
        if not row.refusal:
            return NOTHING
        words = row.refusal.partition(": ")[2] if row.readable else ""
        return display.two_lines(display.badge(row.error, "bad"), words)
