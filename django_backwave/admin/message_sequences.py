"""The admin list of unsent RabbitMQ messages that belong to sequences.

A sequence is sent in order, so deleting a message that can't be sent lets the later ones go out.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.db.models import Model, Q, QuerySet
from django.http import HttpRequest
from django.utils.safestring import SafeString
from django.utils.text import Truncator
from django.utils.translation import gettext_lazy as _

from django_backwave.admin.common.base import VIEW_PAYLOAD, ListOnlyAdmin, acts_once_per_click
from django_backwave.admin.common.filters import InputFilter
from django_backwave.admin.common.links import admin_url
from django_backwave.admin.common.paging import PaginationPlan
from django_backwave.admin.lazy_imports import lazy_module
from django_backwave.base.durations import NO_VALUE
from django_backwave.conf import jobs_database
from django_backwave.core.bridge import SEQUENCE_LENGTH
from django_backwave.models import Outgoing

if TYPE_CHECKING:
    from django_backwave.admin.common import display
    from django_backwave.admin.jobs import operations
    from django_backwave.amqp import sequences
    from django_backwave.amqp.store import message_sequences as sequence_store
else:
    display = lazy_module("admin.common.display")
    operations = lazy_module("admin.jobs.operations")
    sequence_store = lazy_module("amqp.store.message_sequences")
    sequences = lazy_module("amqp.sequences")

#: How many characters of a message body the list shows.
BODY_PREVIEW_LENGTH = 200


class SequenceFilter(InputFilter):
    """Filters the list to the messages of one sequence."""

    title = _("sequence")
    parameter_name = "sequence"
    max_length = SEQUENCE_LENGTH


@admin.register(Outgoing)
class OutgoingAdmin(ListOnlyAdmin):
    """Lists unsent messages, oldest first."""

    list_display = ("sequence_column", "published", "message_column", "refusal_column")
    list_display_links = None
    list_filter = (SequenceFilter,)
    ordering = ("pk",)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Load message contents only for users with the ``view_payload`` permission."""
        rows = super().get_queryset(request)
        return rows if request.user.has_perm(VIEW_PAYLOAD) else rows.defer("message")

    def get_pagination_plan(self, filter_values: dict[str, str | None]) -> PaginationPlan:
        """Page through the messages in the order in which they will be sent."""
        return PaginationPlan(
            descending=False,
            index_ranges=(Q(sequence=filter_values["sequence"]) if filter_values["sequence"] else Q(),),
        )

    def annotate_rows(self, request: HttpRequest, rows: Sequence[Any]) -> None:
        """Set ``readable`` on each row: whether this user may see the message's contents."""
        super().annotate_rows(request, rows)
        for row in rows:
            row.readable = request.user.has_perm(VIEW_PAYLOAD)

    def detail_redirect_url(self, object_id: str) -> str:
        """Return the URL of the message list, because a message has no detail page."""
        return admin_url("outgoing_changelist", site=self.admin_site.name)

    def has_delete_permission(self, request: HttpRequest, obj: Model | None = None) -> bool:
        """Allow users with the delete permission to delete a message.

        Otherwise a message that can't be sent would block the rest of its sequence forever.
        """
        return request.user.has_perm("django_backwave.delete_outgoing")

    @acts_once_per_click
    def delete_view(self, request: HttpRequest, *args: Any, **options: Any) -> Any:
        """Confirm and delete one message."""
        return super().delete_view(request, *args, **options)

    def response_action(self, request: HttpRequest, *args: Any, **options: Any) -> Any:
        """Run a list action. Only Django's deletion acts once per click, and not a project's own action."""
        if request.POST.get("action") == "delete_selected":
            return self._delete_selected_view(request, *args, **options)
        return super().response_action(request, *args, **options)

    @acts_once_per_click
    def _delete_selected_view(self, request: HttpRequest, *args: Any, **options: Any) -> Any:
        return super().response_action(request, *args, **options)

    def delete_model(self, request: HttpRequest, obj: Outgoing) -> None:
        """Discard one message."""
        sequence_store.discard(
            [obj.pk], sequences.new_flush_job, actor=operations.actor_of(request), using=jobs_database()
        )

    def delete_queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> None:
        """Discard the selected messages."""
        message_ids = list(queryset.values_list("pk", flat=True))
        sequence_store.discard(
            message_ids, sequences.new_flush_job, actor=operations.actor_of(request), using=jobs_database()
        )

    @admin.display(description=_("sequence"))
    def sequence_column(self, row: Outgoing) -> SafeString:
        """The sequence, and the message's number."""
        return display.render_two_lines(row.sequence, f"#{row.pk}")

    @admin.display(description=_("published"))
    def published(self, row: Any) -> SafeString:
        """When the application published the message."""
        return display.relative_time_and_timestamp(row.created_at, row.read_at)

    @admin.display(description=_("message"))
    def message_column(self, row: Any) -> SafeString:
        """The exchange and routing key, and the start of the body."""
        if not row.readable:
            return display.hidden_placeholder("view_payload")
        fields = row.message if isinstance(row.message, dict) else {}
        prefix = "base64: " if fields.get("base64") else ""
        body = Truncator(prefix + str(fields.get("body", row.message))).chars(BODY_PREVIEW_LENGTH)
        return display.render_two_lines(
            f"{fields.get('exchange') or '(default)'} → {fields.get('routing_key')}", body
        )

    @admin.display(description=_("last attempt"))
    def refusal_column(self, row: Any) -> SafeString | str:
        """The error from the last attempt to send the message."""
        if not row.refusal:
            return NO_VALUE
        error_text = row.refusal.partition(": ")[2] if row.readable else ""
        return display.render_two_lines(display.badge(row.error, "bad"), error_text)
