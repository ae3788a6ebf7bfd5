"""The tag: a label, or a key and value, by which jobs can be found. A label has an empty key."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import TAG_KEY_LENGTH, TAG_VALUE_LENGTH
from django_backwave.models.fields import ExactCharField
from django_backwave.models.job import Job
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Tag(RoutedModel):
    """One tag of a job. It is written at the enqueue, or together with the outcome of an attempt."""

    # No foreign key constraint, because with one an insert would lock the job's row.
    job = models.ForeignKey(
        Job,
        on_delete=models.CASCADE,
        db_constraint=False,
        db_index=False,  # the unique constraint's index covers this column
        related_name="tags",
        verbose_name=_("job"),
    )
    key = ExactCharField(_("key"), max_length=TAG_KEY_LENGTH, blank=True, default="")
    value = ExactCharField(_("value"), max_length=TAG_VALUE_LENGTH)

    objects = ReadableManager()

    class Meta:
        verbose_name = _("tag")
        verbose_name_plural = _("tags")
        default_permissions = ("view",)
        constraints = (models.UniqueConstraint(name="backwave_tag", fields=["job", "key", "value"]),)
        indexes = (models.Index(name="backwave_tag_word", fields=["key", "value", "job"]),)

    def __str__(self) -> str:
        return f"{self.key}={self.value}" if self.key else str(self.value)
