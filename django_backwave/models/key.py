"""The key, which makes a job unique within its queue."""

from hashlib import blake2b
from uuid import UUID

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import KEY_LENGTH, NAME_LENGTH, QUEUE_LENGTH
from django_backwave.models.fields import ExactCharField, InstantField
from django_backwave.models.indexes import FilledIndex
from django_backwave.models.readable import Readable


class Key(models.Model):
    """The last generation of a queue and key, remembered even when its job's row is gone.

    An enqueue locks this row first, and so enqueues of one key come one after the other. Its ``id`` is made
    of queue and key, so there is one row for both: byte for byte, on every database. ``forget_at``: when the
    key's window is over, None for never. ``settled_as``: how the last generation ended, once its job has been
    pruned; until then the row stays, whatever its window. ``occurrence``: for which a schedule made the last
    generation. ``written_at``: when the enqueue was made that last wrote work. If that came through an
    outbox, it is by the outbox's clock, and ``written_by`` is its id. ``owner``: the models and databases of
    the rows that the key is made of. ``supersedes``: the last generation was made because the one before had
    failed, so no older one may be requeued.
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
    owner = models.TextField(_("owner"), null=True)  # noqa: DJ001 - the release before leaves it out
    supersedes = models.BooleanField(_("supersedes"), null=True)

    objects = Readable.as_manager()

    class Meta:
        """The pruner looks for those whose window is over."""

        verbose_name = _("key")
        verbose_name_plural = _("keys")
        default_permissions = ("view",)
        indexes = (FilledIndex(name="backwave_key_forget", fields=["settled_as", "forget_at"]),)

    def __str__(self) -> str:
        return f"{self.queue} {self.key} #{self.generation}"

    @staticmethod
    def id_of(queue: str, key: str) -> UUID:
        """Return the id of a queue and key. NUL can separate them, because neither contains one."""
        return _hashed("\0".join((queue, key)))

    @staticmethod
    def former_id_of(queue: str, key: str) -> UUID:
        """Return the id that 0.2 gives them. It differs for a ``(str, Enum)`` member, by using its name."""
        return _hashed(f"{queue}\0{key}")


def _hashed(text: str) -> UUID:
    digest = blake2b(text.encode(), digest_size=16).digest()
    return UUID(bytes=digest, version=5)  # MariaDB refuses a UUID without a version
