"""The record of one attempt at a job, which is inserted when the attempt ends."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import WORKER_LENGTH
from django_backwave.core.states import AttemptOutcome
from django_backwave.models.fields import ExactCharField, ExactTextField, InstantField
from django_backwave.models.job import Job
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel

OUTCOME_LABELS = {
    AttemptOutcome.SUCCEEDED: _("succeeded"),
    AttemptOutcome.FAILED: _("failed"),
    AttemptOutcome.CANCELLED: _("cancelled"),
    AttemptOutcome.RELEASED: _("released"),
    AttemptOutcome.SNOOZED: _("snoozed"),
    AttemptOutcome.TIMED_OUT: _("timed out"),
    AttemptOutcome.UNROUTABLE: _("unroutable"),
    AttemptOutcome.ABANDONED: _("abandoned"),
}


class Attempt(RoutedModel):
    """How one attempt ended.

    A job's attempt numbers may have gaps. No row is written if a worker returns a claimed job to the queue
    before starting it, and of several consecutive unroutable attempts only the first is recorded.
    """

    # No foreign key constraint, because with one an insert would lock the job's row.
    job = models.ForeignKey(
        Job,
        on_delete=models.CASCADE,
        db_constraint=False,
        db_index=False,  # the unique constraint's index covers this column
        related_name="attempts",
        verbose_name=_("job"),
    )
    # The value of ``Job.attempt`` during this attempt.
    number = models.PositiveIntegerField(_("number"))
    # The attempt number that the handler saw; 0 if the handler never started. Null means ``number``.
    start_number = models.IntegerField(_("start number"), null=True)
    worker = ExactCharField(_("worker"), max_length=WORKER_LENGTH)
    started_at = InstantField(_("started at"), null=True)
    finished_at = InstantField(_("finished at"))
    outcome = models.CharField(
        _("outcome"),
        max_length=12,
        choices=[(outcome.value, label) for outcome, label in OUTCOME_LABELS.items()],
    )
    error_class = ExactTextField(_("error class"), blank=True, default="")
    message = ExactTextField(_("message"), blank=True, default="")
    traceback = ExactTextField(_("traceback"), blank=True, default="")

    objects = ReadableManager()

    class Meta:
        verbose_name = _("attempt")
        verbose_name_plural = _("attempts")
        default_permissions = ("view",)
        constraints = (models.UniqueConstraint(name="backwave_attempt_number", fields=["job", "number"]),)

    def __str__(self) -> str:
        return f"{self.job_id} #{self.number}: {self.outcome}"

    @property
    def shown_number(self) -> int:
        """The attempt number to display, for rows of any release; 0 if the handler never started."""
        return self.number if self.start_number is None else self.start_number
