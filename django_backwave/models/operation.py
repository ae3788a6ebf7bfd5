"""The operation: records that a prepared enqueue was applied, or that it never will be."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.base.ids import new_id
from django_backwave.models.fields import InstantField
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Operation(RoutedModel):
    """Records the outcome of one prepared enqueue. It is written in the same transaction as the job.

    A row without ``job_id`` says that the enqueue was not applied, and prevents it from being applied later.

    ``id`` is fixed when the enqueue is prepared, and ``digest`` is a hash of the job to enqueue.
    ``generation`` and ``created`` are copied from the result that the enqueue returned.

    Pruning also writes rows, with the special digests in ``core/operation.py``: one for each job with
    ``keep``, and one without a job when ``backwave_prune`` deletes recent jobs. The latter tells
    ``resolve()`` that a missing job may have existed.
    """

    id = models.UUIDField(_("id"), primary_key=True, default=new_id, editable=False)
    digest = models.CharField(_("digest"), max_length=64)
    job_id = models.UUIDField(_("job"), null=True)
    generation = models.PositiveIntegerField(_("generation"), null=True)
    created = models.BooleanField(_("created"), default=False)
    recorded_at = InstantField(_("recorded at"))
    deadline = InstantField(_("deadline"))

    objects = ReadableManager()

    class Meta:
        """The index lets the pruner find operations whose deadline passed long ago."""

        verbose_name = _("operation")
        verbose_name_plural = _("operations")
        default_permissions = ("view",)
        indexes = (models.Index(name="backwave_operation_deadline", fields=["deadline"]),)

    def __str__(self) -> str:
        return f"{self.id}: {self.job_id or 'never'}"
