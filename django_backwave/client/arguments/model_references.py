"""Model instances as references: the model's label, the primary key, and the database."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from copy import copy
from datetime import UTC, datetime
from typing import Any, NamedTuple, NoReturn, cast
from uuid import UUID

from django.apps import apps
from django.core.exceptions import ObjectDoesNotExist, ValidationError
from django.db import DEFAULT_DB_ALIAS, connections, router
from django.db.models import Model
from django.db.models.base import ModelState

from django_backwave import conf
from django_backwave.base.reprs import short_repr
from django_backwave.client.arguments.payload import to_base_type
from django_backwave.client.arguments.scalars import codec_for_class
from django_backwave.exceptions import RowGone
from django_backwave.store.database import isolation
from django_backwave.store.database.aliases import is_alias_or_replica_of


class ModelReference(NamedTuple):
    """Identifies a model instance. A composite ``pk`` is a tuple. If ``alias`` is empty, routers choose."""

    model: type[Model]
    pk: Any
    alias: str

    @classmethod
    def for_instance(cls, row: Model) -> ModelReference:
        """Return the reference to an instance, without a query. Raises ValueError."""
        model, label = row.__class__, row._meta.label  # not type(): request.user is a lazy object
        if row._state.adding or None in _pk_parts(model, row.pk):
            raise ValueError(f"Instance of {label} that is not saved, or was deleted (save it first)")
        if row._meta.apps is not apps:
            raise ValueError(f"Instance of a migration's own {label} (pass its primary key)")
        return cls(model, _normalized_pk_of_instance(row), database_to_fetch_from(row))

    @classmethod
    def from_type_tag(cls, label: str, pk: Any, alias: str = DEFAULT_DB_ALIAS) -> ModelReference:
        """Build a reference from the content of a ``$row`` tag. Raises LookupError or ValueError."""
        try:
            model = apps.get_model(label)
        except LookupError, ValueError:
            raise LookupError(
                f"no installed model is named {short_repr(label)} (if it was renamed, add a proxy model with "
                "the old name)"
            ) from None
        if alias not in connections.settings:
            raise LookupError(f"DATABASES has no alias {short_repr(alias)}")
        # Compare strictly, because the ORM would accept True, 1.5 and "1" for the key 1.
        if None in _pk_parts(model, pk) or repr(_normalize_pk(model, pk)) != repr(pk):
            raise ValueError(f"its primary key is not of the type that {label} has")
        return cls(model, pk, alias)

    @classmethod
    def by_primary_key(cls, model: type[Model], pk: Any) -> ModelReference:
        """Build a reference from a bare primary key. Raises ValueError."""
        if isinstance(pk, float):  # the ORM would truncate it to an integer
            raise ValueError(pk)
        return cls(model, _normalize_pk(model, pk), "")

    def type_tag_content(self) -> list[Any]:
        """Return the content of the reference's ``$row`` tag."""
        alias = [] if self.alias == DEFAULT_DB_ALIAS else [self.alias]
        return [self.model._meta.label, self.pk, *alias]

    def deferred_instance(self) -> Model:
        """Return a model instance that has only its primary key loaded, without a query.

        The model's ``__init__`` is skipped, because a custom one may read other fields and so cause a query.
        """
        row = self.model.__new__(self.model)
        row._state = ModelState()
        row._state.adding, row._state.db = False, self.alias
        for field, part in zip(_pk_fields(self.model), _pk_parts(self.model, self.pk), strict=True):
            vars(row)[field.attname] = field.to_python(part)
        return row


def fetch_instances(
    references: Iterable[ModelReference], *, may_be_gone: Callable[[ModelReference], bool] = lambda _: False
) -> dict[ModelReference, Model]:
    """Fetch the referenced model instances, with one query for each model and database.

    Raises RowGone or DoesNotExist for a missing row, unless ``may_be_gone(reference)`` is true. Such a row
    gets a placeholder instance with only its primary key, on which reading any other field raises RowGone.
    """
    found: dict[ModelReference, Model] = {}
    for model, alias, group in _group_by_model(references):
        with isolation.reading_before_snapshot(alias):
            rows = model._base_manager.using(alias).in_bulk([each.deferred_instance().pk for each in group])
        by_key = {_normalized_pk_of_instance(row): row for row in rows.values()}
        for each in group:
            try:
                found[each] = by_key[each.pk] if each.pk in by_key else _fetch_instance_or_raise(each, alias)
            except RowGone, ObjectDoesNotExist:
                if not may_be_gone(each):
                    raise
                found[each] = _deleted_placeholder(each, alias)
    return found


def find_deleted_instances(references: Iterable[ModelReference]) -> list[ModelReference]:
    """Return the references whose rows no longer exist. Normally one query per model and database."""
    gone = []
    for model, alias, group in _group_by_model(references):
        rows = model._base_manager.using(alias)
        if rows.filter(pk__in=[each.deferred_instance().pk for each in group]).count() < len(group):
            gone += [each for each in group if not rows.filter(pk=each.deferred_instance().pk).exists()]
    return gone


def _group_by_model(
    references: Iterable[ModelReference],
) -> list[tuple[type[Model], str, list[ModelReference]]]:
    wanted = defaultdict[tuple[type[Model], str], list[ModelReference]](list)
    for reference in references:
        wanted[reference.model, reference.alias].append(reference)
    return [(model, alias or router.db_for_write(model), group) for (model, alias), group in wanted.items()]


def _deleted_placeholder(reference: ModelReference, alias: str) -> Model:
    """Return an instance whose other fields raise RowGone. A template would silence Django's own error."""

    def refresh_from_db(*_: Any, **__: Any) -> NoReturn:
        raise RowGone(
            f"{row._meta.label} with the primary key {short_repr(reference.pk)} was deleted after the job "
            "had begun its steps, and only its primary key is left. "
            "Let an earlier step return the fields that you need."
        )

    row = reference._replace(alias=alias).deferred_instance()
    vars(row)["refresh_from_db"] = refresh_from_db  # Django calls this method to load a deferred field
    return row


def _fetch_instance_or_raise(reference: ModelReference, alias: str) -> Model:
    """Fetch an instance that the bulk query missed. Raises RowGone or DoesNotExist if it has no row.

    The database may match a key that Python doesn't, as MySQL matches "abc" with "Abc".
    """
    model, pk, _ = reference
    rows = model._base_manager.using(alias).filter(pk=reference.deferred_instance().pk)
    with isolation.reading_before_snapshot(alias):
        row: Model | None = rows.first()
    if row is not None:
        return row
    text = f"{model._meta.label} with the primary key {short_repr(pk)} is not in the database {alias!r}."
    if conf.value("ALLOW_SEPARATE_TRANSACTION") and alias != conf.jobs_database():
        raise cast("Any", model).DoesNotExist(f"{text} Its transaction may not have committed yet.")
    raise RowGone(f"{text} If a missing row is normal for this job, write @job(discard_on=RowGone).")


def model_and_database_label(row: Model) -> str:
    """Return an instance's model and database, as in ``shop.Order@eu``; "" if its primary key is a UUID."""
    if isinstance(_normalized_pk_of_instance(row), UUID):
        return ""
    alias = database_to_fetch_from(row)
    return root_model(row.__class__)._meta.label + ("" if alias == DEFAULT_DB_ALIAS else f"@{alias}")


def root_model(model: type[Model]) -> type[Model]:
    """Return the model that owns a model's primary key. A proxy's or child's instance is a row of that."""
    root: Any = model._meta.concrete_model
    while getattr(root._meta.pk.remote_field, "parent_link", False):
        root = root._meta.pk.related_model._meta.concrete_model
    return cast("type[Model]", root)


def instance_write_database(row: Model) -> str | None:
    """Return the database to which the routers write an instance, or None if that is uncertain."""
    own, for_writes = database_to_fetch_from(row), _first_router_answer("db_for_write", row)
    # No router has an opinion. Only the default database is then certain: any other could be a replica.
    if for_writes is None:
        return own if own == DEFAULT_DB_ALIAS else None
    if own == for_writes:
        return own
    try:
        for_reads = _first_router_answer("db_for_read", row)
    except Exception:
        # A router's db_for_read() may contact its replicas and fail. That must not make the enqueue fail.
        return None
    # The instance was loaded from another database than the routers write to. If they don't read from a
    # separate replica either, the caller may have used ``using()`` to load it from another tenant's database.
    # In that case, and if a shard is involved, it is uncertain where the instance belongs.
    is_unexplained = for_reads is not None and is_alias_or_replica_of(for_reads, for_writes)
    involves_shard = any(alias in conf.shards() for alias in {own, for_writes} - {DEFAULT_DB_ALIAS})
    return None if is_unexplained or involves_shard else for_writes


def _first_router_answer(method: str, row: Model) -> str | None:
    """Return the database that the first router with an opinion names for an instance, or None.

    Django's own ``router.db_for_*`` never returns None, because it falls back on the instance's database.
    """
    methods = (getattr(each, method) for each in router.routers if hasattr(each, method))
    return next(filter(None, (ask(row.__class__, instance=row) for ask in methods)), None)


def pk_for_job_key(row: Model) -> Any:
    """Return an instance's primary key for use in a job's key or lane. Custom key classes become strings.

    The value is derived from the stored form of the primary key, because a worker has only that form.
    """
    stored = _normalized_pk_of_instance(row)
    if row._meta.is_composite_pk:
        return stored
    pk = row._meta.pk.to_python(stored)
    has_text = any(vars(base).keys() & {"__str__", "__repr__"} for base in type(pk).__mro__[:-1])
    return str(pk) if _is_custom_pk_type(pk) and has_text else stored


def _normalized_pk_of_instance(row: Model) -> Any:
    """Return an instance's primary key in its field's own type: ``create(pk="7")`` leaves it a string."""
    return _normalize_pk(row.__class__, row.pk)


def _pk_fields(model: type[Model]) -> list[Any]:
    return list(model._meta.pk_fields)


def _pk_parts(model: type[Model], pk: Any) -> tuple[Any, ...]:
    return tuple(pk) if model._meta.is_composite_pk and isinstance(pk, tuple | list) else (pk,)


def _normalize_pk(model: type[Model], pk: Any) -> Any:
    try:
        pairs = zip(_pk_fields(model), _pk_parts(model, pk), strict=True)
        parts = tuple(_normalize_pk_part(field, part) for field, part in pairs)
    except OverflowError, TypeError, ValidationError, ValueError:
        raise ValueError(f"Primary key that does not fit {model._meta.label}") from None
    return parts if model._meta.is_composite_pk else parts[0]


def _is_custom_pk_type(part: Any) -> bool:
    """Whether a primary key value is of a custom class, and not a string, number, UUID, date or the like."""
    return not isinstance(part, str | int | float) and codec_for_class(type(part)) is None


def _normalize_pk_part(field: Any, part: Any) -> Any:
    value = field.to_python(part)
    if _is_custom_pk_type(value):
        value = field.get_prep_value(value)
    if isinstance(value, datetime) and value.utcoffset() is not None:
        # Use UTC: when DST ends an hour repeats, and two different local times in it would compare equal.
        return value.astimezone(UTC)
    if isinstance(value, memoryview):
        return bytes(value)
    return to_base_type(value) if isinstance(value, str | int | float) else value


def database_to_fetch_from(row: Model) -> str:
    """Return the database from which a worker will fetch an instance.

    This is decided at the enqueue, because routers may depend on the tenant of the current request. For an
    instance that was read from a replica, the answer is the primary, because the replica may lag. For any
    other instance, it is the database from which the instance was loaded. Raises ValueError if it is unclear
    whether that database is a replica.
    """
    own, for_writes = row._state.db, router.db_for_write(row.__class__, instance=row)
    if own is None or own == for_writes or is_alias_or_replica_of(own, for_writes):
        return for_writes
    twin = copy(row)
    twin._state.db = for_writes
    if not router.allow_relation(row, twin):
        return own
    raise ValueError(
        f"Instance of {row._meta.label} from the database {own!r}, while the router writes it to "
        f'{for_writes!r} (if {own!r} is a replica, declare that with "TEST": {{"MIRROR": "{for_writes}"}} in '
        "DATABASES; otherwise pass the primary key)"
    )
