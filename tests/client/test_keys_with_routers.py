"""Rows that the routers write to different databases have different keys, and replicas share one."""

import json
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta
from unittest.mock import Mock

import pytest
from django.db import OperationalError, connections

from django_backwave import PreparedEnqueue, enqueue_many, job, schedules, send_event
from django_backwave.client.arguments.model_references import ModelReference
from django_backwave.exceptions import DuplicateKey
from django_backwave.features.schedules import scheduler
from django_backwave.models import Event, Job, Key
from django_backwave.testing import run_jobs
from tests.app.models import Account, Entry
from tests.features.schedules.support import start_scheduler

pytestmark = pytest.mark.django_db(databases="__all__")

tenant = ContextVar("tenant", default=None)


@job(key="bill:{order}")
def bill(order): ...


@job(key="remind:{order}", unique_for="unfinished")
def remind(order): ...


@job(key="fulfil:{order}", takes_context=True, steps=["paid"])
def fulfil(context, order): ...


class WritesByTenant:
    def db_for_write(self, model, **hints):
        return tenant.get() if model._meta.app_label == "app" else None


class ByTenant(WritesByTenant):
    db_for_read = WritesByTenant.db_for_write


class ByTenantWithReplicas(WritesByTenant):
    def db_for_read(self, model, **hints):
        return f"{tenant.get()}_replica" if model._meta.app_label == "app" else None


class ByTenantWithoutMigrations(ByTenant):
    def allow_migrate(self, db, app_label, **hints):
        return not db.endswith("_replica")


@pytest.fixture(autouse=True)
def tenant_database_aliases(settings):
    """Aliases of further databases. An enqueue never connects to the database of an instance."""
    aliases = ["acme", "globex", "acme_replica", "globex_replica", "default_replica"]
    given = connections.settings["other"]
    connections.settings.update({alias: given | {"NAME": alias, "TEST": {}} for alias in aliases})
    settings.DATABASE_ROUTERS = [ByTenant()]
    yield
    for alias in aliases:
        connections[alias].close()
        del connections[alias], connections.settings[alias]


@contextmanager
def activate_tenant(alias):
    token = tenant.set(alias)
    try:
        yield
    finally:
        tenant.reset(token)


def instance_in_database(alias, model=Entry):
    return ModelReference(model, 1, alias).deferred_instance()


def enqueue_as_tenant(alias, *, read_from=None, task=bill):
    """Enqueue row 1 in a tenant's request, or outside any if the alias is None."""
    with activate_tenant(alias):
        return task.enqueue(instance_in_database(read_from or alias))


def store_key_owner_in_0_5_0_format(alias, **columns):
    """Give the plain key a stored owner that says nothing of routers."""
    Key.objects.filter(key="bill:1").update(owner=f"app.Entry@{alias}".removesuffix("@default"), **columns)


def id_of_refusing_job(alias, **options):
    """Enqueue a row that may or may not be the key's, and return the id of the job that the error has."""
    with pytest.raises(DuplicateKey, match=r"MIRROR.*put the alias into the key") as refusal:
        enqueue_as_tenant(alias, **options)
    return refusal.value.result.id


class TestTenants:
    @pytest.mark.parametrize("step", [1, -1])
    def test_same_primary_key_creates_one_job_per_tenant_database(self, step):
        tenants = ["default", "acme", "globex"][::step]

        first, repeats = ([enqueue_as_tenant(alias) for alias in tenants] for _ in range(2))

        assert [each.created for each in first] == [True] * 3
        assert [each.id for each in repeats] == [each.id for each in first]
        assert (first[0].key, first[1].key) == ("bill:1", "bill:1|app.Entry@acme")

    @pytest.mark.parametrize("step", [1, -1])
    def test_default_database_gets_its_own_job_when_the_router_returns_none(self, step):
        calls = [(None, "default"), ("acme", "acme")][::step]

        assert [enqueue_as_tenant(alias, read_from=source).created for alias, source in calls] == [True, True]

    def test_enqueue_many_separates_keys_when_the_router_uses_the_instance_hint(self, settings):
        class ByInstance:
            def db_for_write(self, model, instance=None, **hints):
                return instance and instance._state.db

        settings.DATABASE_ROUTERS = [ByInstance()]

        found = enqueue_many(bill, [((instance_in_database(alias),), {}) for alias in ["acme", "globex"] * 2])

        assert [each.created for each in found] == [True, True, False, False]

    def test_each_tenant_gets_one_job_when_another_model_has_the_plain_key(self):
        bill.enqueue(instance_in_database("default", Account))

        first, repeats = (
            [enqueue_as_tenant(alias) for alias in ("acme", "globex", "default")] for _ in range(2)
        )

        assert (first[0].key, Job.objects.count()) == ("bill:1|app.Entry", 4)
        assert [each.id for each in repeats] == [each.id for each in first]

    def test_a_replacement_leaves_another_tenants_job_alone(self):
        debounced = bill.using(on_conflict="replace", unique_for="pending")

        found = [enqueue_as_tenant(alias, task=debounced) for alias in ["acme", "globex"] * 2]

        assert [each.id for each in found[2:]] == [each.id for each in found[:2]]
        assert Job.objects.count() == 2

    @pytest.mark.parametrize("outside", [None, "default"], ids=["no answer", "a fallback"])
    def test_a_key_made_inside_the_tenants_request_is_found_outside_it(self, outside):
        for alias in ("acme", "globex"):
            billed = enqueue_as_tenant(alias)

            assert billed.created
            assert enqueue_as_tenant(outside, read_from=alias).id == billed.id

    @pytest.mark.parametrize("outside", [None, "default"], ids=["no answer", "a fallback"])
    def test_a_key_made_outside_the_request_refuses_another_tenants_row(self, outside):
        billed = enqueue_as_tenant(outside, read_from="acme")

        assert enqueue_as_tenant("acme").id == billed.id
        assert id_of_refusing_job("globex") == billed.id
        assert Job.objects.count() == 1

    def test_a_job_made_outside_the_request_under_another_tenants_key_prevents_a_repeat(self):
        one_at_a_time = bill.using(unique_for="unfinished")
        enqueue_as_tenant("acme", task=one_at_a_time).cancel()
        waiting = enqueue_as_tenant(None, read_from="globex", task=one_at_a_time)

        assert id_of_refusing_job("globex", task=one_at_a_time) == waiting.id

        waiting.cancel()
        assert [enqueue_as_tenant(alias, task=one_at_a_time).created for alias in ("acme", "globex")] == [
            True,
            True,
        ]

    def test_serialized_prepared_enqueue_keeps_the_routed_database(self):
        texts = []
        for alias in ("acme", "globex"):
            with activate_tenant(alias):
                texts.append(bill.prepare(instance_in_database(alias)).dumps())

        assert [PreparedEnqueue.loads(text).enqueue().created for text in texts] == [True, True]
        assert json.loads(texts[1])["owner"] == "app.Entry@globex", "as earlier releases expect it"

    def test_outbox_creates_one_job_per_tenant_database(self, settings):
        settings.BACKWAVE = {"DATABASE": "other", "ALLOW_SEPARATE_TRANSACTION": True}
        for alias in ["acme", "globex"] * 2:
            enqueue_as_tenant(alias, task=bill.using(outbox="default"))

        run_jobs(database="default")

        assert Job.objects.using("other").count() == 2

    @pytest.mark.parametrize("beside_another_model", [False, True])
    def test_an_event_reaches_only_the_tenants_own_job(self, beside_another_model):
        if beside_another_model:
            fulfil.enqueue(instance_in_database("default", Account))
        enqueue_as_tenant("acme", task=fulfil)

        with activate_tenant("globex"):
            assert not send_event(fulfil, "paid", for_call={"order": instance_in_database("globex")})
            own = fulfil.enqueue(instance_in_database("globex"))
            assert send_event(fulfil, "paid", for_call={"order": instance_in_database("globex")})

        assert str(Event.objects.get().job_id) == own.id

    def test_shard_and_tenant_databases_each_get_one_job(self, settings):
        settings.BACKWAVE = {"SHARDS": ["other"]}
        at_home = bill.using(database="default")

        found = [enqueue_as_tenant(alias, task=at_home) for alias in ["other", "acme", "globex"] * 2]

        assert [each.created for each in found] == [True] * 3 + [False] * 3


class TestReplicas:
    @pytest.mark.parametrize("router", [ByTenantWithReplicas, WritesByTenant])
    @pytest.mark.parametrize("suffixes", [("", "_replica"), ("_replica", "")])
    def test_replica_instance_shares_the_key_of_its_db_for_write_database(self, settings, router, suffixes):
        settings.DATABASE_ROUTERS = [router()]

        for alias in ("acme", "globex", "default"):
            assert [enqueue_as_tenant(alias, read_from=alias + each).created for each in suffixes] == [
                True,
                False,
            ]

    def test_keyed_enqueue_works_when_db_for_read_raises(self, settings):
        class FindsItsReplicaDown(WritesByTenant):
            def db_for_read(self, model, **hints):
                if model is Entry:
                    raise OperationalError("connection refused")

        settings.DATABASE_ROUTERS = [FindsItsReplicaDown()]

        assert [enqueue_as_tenant(alias).created for alias in ("acme", "globex", "acme")] == [
            True,
            True,
            False,
        ]
        assert id_of_refusing_job("acme", read_from="acme_replica")

    def test_replica_instance_shares_the_key_of_its_test_mirror_database(self):
        connections.settings["acme_replica"]["TEST"]["MIRROR"] = "acme"
        billed = enqueue_as_tenant("acme")

        assert {enqueue_as_tenant(alias, read_from="acme_replica").id for alias in ("acme", None)} == {
            billed.id
        }

    @pytest.mark.parametrize("routers", [[], [ByTenant()]], ids=["no router", "a silent router"])
    def test_row_from_another_unrouted_database_is_refused_each_time(self, settings, routers):
        settings.DATABASE_ROUTERS = routers
        billed = enqueue_as_tenant(None, read_from="acme")
        assert enqueue_as_tenant(None, read_from="acme").id == billed.id

        found = [id_of_refusing_job(None, read_from=alias) for alias in ("globex", "globex", "default")]

        assert found == [billed.id] * 3

    def test_row_from_another_unrouted_database_replaces_nothing(self):
        replacing = bill.using(on_conflict="replace")
        enqueue_as_tenant(None, read_from="acme", task=replacing)
        payload = Job.objects.get().payload

        with pytest.raises(DuplicateKey, match="row in the database 'acme', but this row is from 'globex'"):
            enqueue_as_tenant(None, read_from="globex", task=replacing)

        assert Job.objects.get().payload == payload

    def test_batch_with_rows_from_two_unrouted_databases_is_refused_whole(self):
        calls = [((instance_in_database(alias),), {}) for alias in ("acme", "globex")]

        with pytest.raises(DuplicateKey, match="of call 0 was made for a row in the database 'acme'"):
            enqueue_many(bill, calls)

        assert not Job.objects.exists()

    def test_schedule_for_a_row_from_another_unrouted_database_logs_an_error(self, clock, caplog):
        billed = enqueue_as_tenant(None, read_from="acme", task=remind)
        schedules.put("remind", remind, timedelta(hours=1), args=[instance_in_database("globex")])
        poller = start_scheduler()
        clock.advance(timedelta(hours=1))

        scheduler._log_and_signal_occurrences(poller.poll().occurrences, Mock())

        [record] = [each for each in caplog.records if "action=schedule_skipped" in each.message]
        assert record.levelname == "ERROR"
        assert f"job={billed.id}: its key was made for a row in the database 'acme'" in record.message

    def test_refused_row_gets_a_job_with_the_alias_in_its_key(self):
        enqueue_as_tenant(None, read_from="acme")

        assert enqueue_as_tenant(None, read_from="globex", task=bill.using(key="bill:globex:1")).created


class TestStoredKeys:
    def test_key_stored_without_routers_refuses_another_tenants_row(self):
        """Nothing stored says whether that database was a replica."""
        billed = enqueue_as_tenant("acme")
        store_key_owner_in_0_5_0_format("acme")

        assert enqueue_as_tenant("acme").id == billed.id
        assert id_of_refusing_job("globex") == billed.id

    def test_key_made_while_reads_are_pinned_is_shared_once_the_replica_is_declared(self):
        billed = enqueue_as_tenant("acme", read_from="acme_replica")
        assert id_of_refusing_job("acme") == billed.id

        connections.settings["acme_replica"]["TEST"]["MIRROR"] = "acme"

        assert enqueue_as_tenant("acme").id == billed.id

    def test_stored_database_suffixed_key_still_deduplicates(self):
        enqueue_as_tenant("acme")
        store_key_owner_in_0_5_0_format("acme", generation=2)
        billed = enqueue_as_tenant("globex", task=bill.using(key="bill:1|app.Entry@globex"))

        assert enqueue_as_tenant("globex").id == billed.id

    def test_stored_model_suffixed_key_still_deduplicates(self):
        bill.enqueue(instance_in_database("default", Account))
        billed = enqueue_as_tenant("acme", task=bill.using(key="bill:1|app.Entry"))

        assert enqueue_as_tenant("acme").id == billed.id

    @pytest.mark.parametrize(
        ("router", "alias"),
        [(ByTenantWithReplicas, "acme"), (ByTenantWithoutMigrations, "acme"), (ByTenant, "default")],
    )
    def test_legacy_key_from_a_possible_replica_makes_no_second_job(self, settings, router, alias):
        settings.DATABASE_ROUTERS = [router()]
        billed = enqueue_as_tenant(alias, read_from=f"{alias}_replica")
        store_key_owner_in_0_5_0_format(f"{alias}_replica")

        assert enqueue_as_tenant(alias, read_from=f"{alias}_replica").id == billed.id
        assert id_of_refusing_job(alias) == billed.id

    def test_legacy_key_is_shared_by_tenants_until_its_owner_enqueues_a_new_job(self):
        one_at_a_time = bill.using(unique_for="unfinished")
        waiting = enqueue_as_tenant("acme", task=one_at_a_time)
        store_key_owner_in_0_5_0_format("acme", generation=2)
        assert id_of_refusing_job("globex", task=one_at_a_time) == waiting.id

        waiting.cancel()

        assert [enqueue_as_tenant(alias, task=one_at_a_time).created for alias in ("acme", "globex")] == [
            True,
            True,
        ]
