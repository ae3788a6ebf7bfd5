"""The commands and checks find the shared tables from a tenant's schema, and warn of a tenant's own."""

import json
from contextlib import suppress
from io import StringIO

import pytest
from django.core import checks
from django.core.management import CommandError, call_command
from django.db import connection
from django_tenants.utils import schema_context

from django_backwave import JobState, operations
from django_backwave.checks import check_databases
from django_backwave.models import Job
from django_backwave.monitoring.doctor import Severity
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.monitoring.doctor.schema import MODELS
from django_backwave.testing import run_jobs
from tests.integration.tenants import jobs
from tests.integration.tenants.support import (
    EVERYONE,
    WORKER_SETTINGS,
    as_tenant,
    call_as_everyone,
    refreshed,
)
from tests.support.processes import run_command

pytestmark = pytest.mark.django_db

NOTICE = "This command is not limited to 'acme'. It acts for all tenants in each database that it uses.\n"


def call_under_acme(*arguments, **options):
    """Call a command as `tenant_command` does, and return its stdout and stderr."""
    stdout, stderr = StringIO(), StringIO()
    with schema_context("acme"):
        with suppress(SystemExit):
            call_command(*arguments, stdout=stdout, stderr=stderr, **options)
        assert connection.schema_name == "acme"
    return stdout.getvalue(), stderr.getvalue()


def copy_tables_to(schema):
    with connection.cursor() as cursor:
        for table in (model._meta.db_table for model in MODELS):
            cursor.execute(f"CREATE TABLE {schema}.{table} (LIKE public.{table} INCLUDING ALL)")


def use_tenant_types(settings, tenant_apps):
    settings.HAS_MULTI_TYPE_TENANTS = True
    settings.TENANT_TYPES = {"public": {"APPS": settings.SHARED_APPS}, "shop": {"APPS": tenant_apps}}
    del settings.SHARED_APPS
    del settings.TENANT_APPS


@pytest.fixture(params=["with TENANTS", "without TENANTS"])
def three_jobs(request, two_tenants, settings):
    results = call_as_everyone(jobs.report_tenant.enqueue)
    if request.param == "without TENANTS":
        settings.BACKWAVE = {}
    return results


def test_status_counts_all_tenants_jobs_and_says_so(three_jobs):
    stdout, stderr = call_under_acme("backwave_status", "--json")

    assert [queue["ready"] for queue in json.loads(stdout)["queues"]] == [3]
    assert stderr == NOTICE


def test_jobs_says_so_if_a_filter_is_not_limited_to_the_tenant(three_jobs, settings):
    stdout, stderr = call_under_acme("backwave_jobs", "cancel", "--queue=default", "--noinput")

    assert (stdout, NOTICE in stderr) == (
        ("cancelled: 1\n", False) if settings.BACKWAVE else ("cancelled: 3\n", True)
    )


def test_jobs_says_that_a_pause_is_for_all_tenants(three_jobs):
    assert call_under_acme("backwave_jobs", "pause", "--queue=default") == ("Queue default: paused\n", NOTICE)


def test_doctor_finds_the_migrations_and_indexes(three_jobs):
    stdout, stderr = call_under_acme("backwave_doctor", "--json")

    severities = {each["check"]: each["severity"] for each in json.loads(stdout)["checks"]}
    assert [severities[check] for check in ("migrations", "schema", "tenant-tables")] == ["ok"] * 3
    assert stderr == NOTICE


def test_all_tenants_command_prunes(three_jobs, capsys):
    operations.cancel_matching(queue="default")

    with schema_context("public"):  # the command leaves its last tenant active
        call_command("all_tenants_command", "--", "backwave_prune", "--done-days=0")

    assert not Job.objects.exists()
    assert NOTICE in capsys.readouterr().err


def test_clear_copy_clears_all_tenants_jobs_and_says_so(three_jobs):
    _, stderr = call_under_acme("backwave_clear_copy", "--noinput", "--database=default")

    assert refreshed(three_jobs, "state") == [JobState.CANCELLED] * 3
    assert stderr == NOTICE


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("processes", [[], ["--processes=2"]], ids=["worker", "supervisor"])
def test_worker_serves_all_tenants_and_says_so_once(processes):
    results = call_as_everyone(jobs.report_tenant.enqueue)

    arguments = ["backwave_worker", "--schema=acme", "--drain", *processes]
    process = run_command("tenant_command", *arguments, DJANGO_SETTINGS_MODULE=WORKER_SETTINGS)

    assert refreshed(results, "return_value") == EVERYONE, str(process)
    assert len(process.lines_with(NOTICE.strip())) == 1


class PublicJobsElsewhere:
    def db_for_write(self, model, **hints):
        return "other" if model is Job and connection.schema_name == "public" else None


def test_command_keeps_the_database_that_a_router_chose_for_the_tenant(settings):
    with as_tenant("acme"):
        jobs.report_tenant.enqueue()
    settings.DATABASE_ROUTERS = [PublicJobsElsewhere(), *settings.DATABASE_ROUTERS]

    stdout, stderr = call_under_acme("backwave_status", "--json")

    assert [queue["ready"] for queue in json.loads(stdout)["queues"]] == [1]
    assert stderr == NOTICE


def test_command_in_the_public_schema_has_no_notice(capsys):
    call_command("backwave_prune")

    assert capsys.readouterr().err == ""


def test_command_keeps_to_a_tenants_own_tables():
    jobs.report_tenant.enqueue()
    copy_tables_to("acme")

    stdout, stderr = call_under_acme("backwave_status", "--json")

    assert json.loads(stdout)["queues"] == []
    assert stderr == ""


def test_table_that_the_public_schema_lacks_too_is_named_without_advice_to_fake():
    with connection.cursor() as cursor:
        cursor.execute("DROP TABLE django_backwave_pause")

    with pytest.raises(CommandError, match=r"no table django_backwave_pause\. Run: manage.py migrate django"):
        call_under_acme("backwave_prune")


def test_wrong_setting_is_reported_by_its_check(settings):
    settings.BACKWAVE = {"TENANTS": "shop.missing.Tenants"}

    with pytest.raises(CommandError, match=r"django_backwave\.E002"):
        call_under_acme("backwave_prune", skip_checks=False)


def database_check_ids():
    return [each.id.removeprefix("django_backwave.") for each in check_databases()]


def tenant_tables_result():
    [result] = [each for each in run_all_checks(known=[], using="default") if each.check == "tenant-tables"]
    return result


@pytest.mark.parametrize("app", ["django_backwave", "django_backwave.apps.BackWaveConfig"])
def test_app_in_both_lists_is_an_error_in_every_schema(settings, app):
    settings.TENANT_APPS = [*settings.TENANT_APPS, app]

    assert call_as_everyone(database_check_ids) == [["W051"]] * 3
    assert check_databases()[0].level == checks.ERROR
    assert tenant_tables_result().severity is Severity.WARNING


def test_app_in_a_tenant_type_is_an_error(settings):
    use_tenant_types(settings, ["django_backwave"])

    assert database_check_ids() == ["W051"]
    assert "TENANT_TYPES['shop']" in tenant_tables_result().text


def test_app_that_is_only_in_the_public_type_passes_under_a_tenant(settings):
    use_tenant_types(settings, ["tests.app"])

    assert database_check_ids() == []
    with schema_context("acme"):
        connection.set_schema("acme", tenant_type="shop")
        assert database_check_ids() == []


def test_app_only_in_tenant_apps_keeps_its_one_error(settings):
    settings.SHARED_APPS, settings.TENANT_APPS = ["django_tenants"], ["django_backwave"]

    assert database_check_ids() == ["E006"]


def test_app_in_both_lists_passes_if_the_jobs_have_another_database(settings):
    settings.TENANT_APPS, settings.DATABASE_ROUTERS = ["django_backwave"], []
    settings.BACKWAVE = settings.BACKWAVE | {"DATABASE": "other"}

    assert "W051" not in database_check_ids()


def test_doctor_warns_of_a_tenants_tables_until_they_are_dropped():
    with connection.cursor() as cursor:
        cursor.execute("CREATE SCHEMA backup")
    copy_tables_to("backup")
    copy_tables_to("acme")

    assert "have their own table of jobs: acme." in tenant_tables_result().text

    with connection.cursor() as cursor:
        cursor.execute(f"DROP TABLE {', '.join(f'acme.{model._meta.db_table}' for model in MODELS)}")
    with as_tenant("acme"):
        jobs.report_tenant.enqueue()

    assert tenant_tables_result().severity is Severity.OK
    assert [run.result.output for run in run_jobs()] == ["acme"]
