"""The key, which makes a job unique within its queue."""

from hashlib import blake2b
from uuid import UUID

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import KEY_LENGTH, NAME_LENGTH, QUEUE_LENGTH
from django_backwave.models.fields import ExactCharField, InstantField
from django_backwave.models.indexes import FilledIndex
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Key(RoutedModel):
    """Records the newest job (the latest *generation*) of a unique key in a queue, and outlives that job.

    An enqueue locks this row first, so enqueues of the same key run one after the other.

    Attributes:
        id: A hash of queue and key, which makes the pair unique, byte for byte, on every database.
        key: The key's text, or "" after ``operations.delete()``. The id still keeps the key taken.
        forget_at: When the key stops being unique, according to ``unique_for``, or None for never.
        settled_as: The final state of the latest generation, set when its job is pruned. Until then this row
            is kept, even after ``forget_at``.
        occurrence: The scheduled time for which a schedule enqueued the latest generation.
        written_at: The time of the last enqueue that created or replaced a job. For an enqueue through an
            outbox, this is by the outbox's clock.
        written_by: The id of that enqueue, if it came through an outbox.
        owner: The models and databases of the instances from which the key was built.
        supersedes: Whether the latest generation was created because the previous one had failed. If so, no
            older generation may be requeued.
    """

    id = models.UUIDField(_("id"), primary_key=True, editable=False)
    queue = ExactCharField(_("queue"), max_length=QUEUE_LENGTH)
    key = ExactCharField(_("key"), max_length=KEY_LENGTH)
    name = ExactCharField(_("name"), max_length=NAME_LENGTH)
    generation = models.PositiveIntegerField(_("generation"))
    job_id = models.UUIDField(_("job"))
    enqueued_at = InstantField(_("enqueued at"))
    forget_at = InstantField(_("forget at"), null=True)
    used_at = InstantField(_("used at"))
    settled_as = models.SmallIntegerField(_("settled as"), null=True)
    occurrence = InstantField(_("occurrence"), null=True)
    written_at = InstantField(_("written at"), null=True)
    written_by = models.UUIDField(_("written by"), null=True)
    owner = models.TextField(_("owner"), null=True)  # noqa: DJ001 - null means that no owner is recorded
    supersedes = models.BooleanField(_("supersedes"), null=True)

    objects = ReadableManager()

    class Meta:
        """The index lets pruning find the keys whose job is gone and whose ``forget_at`` has passed."""

        verbose_name = _("key")
        verbose_name_plural = _("keys")
        default_permissions = ("view",)
        indexes = (FilledIndex(name="backwave_key_forget", fields=["settled_as", "forget_at"]),)

    def __str__(self) -> str:
        return f"{self.queue} {self.key} #{self.generation}"

    @staticmethod
    def id_of(queue: str, key: str) -> UUID:
        """Return the primary key of the row for a queue and key: a hash of both, separated by a NUL."""
        return _hash_to_uuid("\0".join((queue, key)))

    @staticmethod
    def former_id_of(queue: str, key: str) -> UUID:
        """Return the primary key of a key's twin, which ``former_enum_keys.py`` explains.

        It differs from ``id_of`` for a ``(str, Enum)`` member, whose name it hashes instead of its value.
        """
        return _hash_to_uuid(f"{queue}\0{key}")


def _hash_to_uuid(text: str) -> UUID:
    digest = blake2b(text.encode(), digest_size=16).digest()
    return UUID(bytes=digest, version=5)  # MariaDB refuses a UUID without a version
