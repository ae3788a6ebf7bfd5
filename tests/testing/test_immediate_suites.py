"""One line turns the immediate mode on for a project's whole suite, under pytest and `manage.py test`."""

import os
import re
import subprocess
import sys

import pytest

from tests.docs.code_blocks import ROOT, find_code_block

pytestmark = pytest.mark.slow

SETTINGS = """
SECRET_KEY = "only for tests"
INSTALLED_APPS = ["django_backwave", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "development.sqlite3"}}
"""
JOBS = """
from django_backwave import job

seen = []

@job
def note(value):
    seen.append(value)

@job
def fail():
    raise ValueError("no stock")
"""
MIGRATION = """
from django.db import migrations
from django_backwave.models import Job
from shop.jobs import fail

def enqueue_and_delete(apps, schema_editor):
    fail.enqueue()
    assert Job.objects.get().attempt == 0
    Job.objects.all().delete()

class Migration(migrations.Migration):
    atomic = False
    dependencies = [("django_backwave", "{last_migration}")]
    operations = [migrations.RunPython(enqueue_and_delete)]
"""
TEST_CASES = """
from django.test import SimpleTestCase, TestCase, TransactionTestCase
from django_backwave.testing import run_jobs_immediately
from shop.jobs import fail, note

class Immediate(TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.ran_in_set_up = note.enqueue(1).is_finished

    def test_set_up(self):
        self.assertTrue(self.ran_in_set_up)

    async def test_async(self):
        self.assertTrue((await note.aenqueue(1)).is_finished)

    @run_jobs_immediately(False)
    def test_exempt(self):
        self.assertFalse(note.enqueue(1).is_finished)

@run_jobs_immediately(False)
class Exempt(TestCase):
    expected = False

    @classmethod
    def setUpTestData(cls):
        cls.ran_in_set_up = note.enqueue(1).is_finished

    def test_set_up(self):
        self.assertEqual(self.ran_in_set_up, self.expected)

@run_jobs_immediately()
class ImmediateAgain(Exempt):
    expected = True

@run_jobs_immediately(False)
class ExemptMixin:
    pass

class ExemptByMixin(ExemptMixin, TestCase):
    def test_exempt(self):
        self.assertFalse(note.enqueue(1).is_finished)

class ExemptByLastMixin(TestCase, ExemptMixin):
    def test_exempt(self):
        self.assertFalse(note.enqueue(1).is_finished)

class SetUpWithoutSuper(TestCase):  # like django-tenants' TenantTestCase
    @classmethod
    def setUpClass(cls):
        pass

    @classmethod
    def tearDownClass(cls):
        pass

class ExemptBySecondBase(SetUpWithoutSuper, Exempt):
    def test_set_up(self):
        self.assertFalse(note.enqueue(1).is_finished)

class WithCommits(TransactionTestCase):
    def test_error(self):
        with self.assertRaises(ValueError), run_jobs_immediately():
            fail.enqueue()

class WithoutDatabase(SimpleTestCase):
    def test_nothing(self):
        pass
"""
PYTEST_TESTS = """
import pytest
from django_backwave.testing import run_jobs_immediately
from shop.jobs import note

@pytest.fixture
def ran_in_fixture(db):
    return note.enqueue(1).is_finished

def test_function(ran_in_fixture):
    assert ran_in_fixture

def test_without_database():
    with pytest.raises(RuntimeError, match="Database access not allowed"):
        note.enqueue(1)

@run_jobs_immediately(False)
class TestExempt:
    expected = False

    def test_fixture(self, ran_in_fixture):
        assert ran_in_fixture is self.expected

@run_jobs_immediately()
class TestImmediateAgain(TestExempt):
    expected = True
"""
MANAGE = """
import multiprocessing, os, sys
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    multiprocessing.set_start_method(os.environ["START_METHOD"])
    execute_from_command_line(sys.argv)
"""
OWN_RUNNER = """
from django.test.runner import DiscoverRunner, ParallelTestSuite, RemoteTestRunner
from django_backwave.testing import ImmediateJobsRunner

class AnnouncingRemoteRunner(RemoteTestRunner):
    def run(self, test):
        print("own remote runner", flush=True)
        return super().run(test)

class OwnSuite(ParallelTestSuite):
    runner_class = AnnouncingRemoteRunner

class OwnRunner(DiscoverRunner):
    parallel_test_suite = OwnSuite

class Runner(ImmediateJobsRunner, OwnRunner):
    raise_job_errors = False
"""
RECORDED_ERRORS = """
from django.test import TestCase
from shop.jobs import fail

class First(TestCase):
    def test_error(self):
        self.assertEqual(len(fail.enqueue().errors), 1)

class Second(First):
    pass
"""

CRASHING_JOBS = """
from contextlib import suppress
from django.test import TestCase
from django_backwave.models import Job
from django_backwave.testing import run_jobs_immediately
from shop.jobs import fail

def crash_unnoticed():
    with suppress(Exception):
        fail.enqueue()

{decorator}
class CrashInSetUpTestData(TestCase):
    @classmethod
    def setUpTestData(cls):
        crash_unnoticed()

    def test_never_runs(self):
        print("the class was set up")

    test_never_runs_either = test_never_runs

{decorator}
class CrashInTests(TestCase):
    def test_1_crash(self):
        crash_unnoticed()

    def test_2_healthy(self):
        self.assertFalse(Job.objects.exists())

    def test_3_crash_in_cleanup(self):
        self.addCleanup(crash_unnoticed)
"""
FAILING_SET_UPS = """
from django.test import TestCase, TransactionTestCase
from shop.jobs import fail

def miss_the_work_of_a_crashed_job():
    fail.enqueue()
    raise LookupError

class A_Crash(TestCase):
    @classmethod
    def setUpTestData(cls):
        miss_the_work_of_a_crashed_job()

    def test(self): ...

class B_Healthy(TestCase):
    def test(self): ...

class C_Crash(TransactionTestCase):
    @classmethod
    def setUpClass(cls):
        miss_the_work_of_a_crashed_job()

    def test(self): ...

class D_Healthy(TransactionTestCase):
    def test(self): ...
"""
CRASHING_FUNCTIONS = """
def test_crash(db):
    crash_unnoticed()

def test_healthy(db):
    pass
"""


@pytest.fixture
def project(tmp_path):
    last_migration = max(ROOT.glob("django_backwave/migrations/0*.py")).stem
    files = {
        "manage.py": MANAGE,
        "settings.py": SETTINGS + find_code_block("testing.md", "TEST_RUNNER"),
        "pytest.ini": find_code_block("testing.md", "usefixtures"),
        "shop/__init__.py": "",
        "shop/jobs.py": JOBS,
        "shop/migrations/__init__.py": "",
        "shop/migrations/0001_initial.py": MIGRATION.format(last_migration=last_migration),
        "shop/test_cases.py": TEST_CASES,
    }
    (tmp_path / "shop" / "migrations").mkdir(parents=True)
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    return tmp_path


def run_python(project, *arguments, start_method="spawn", status=0):
    variables = {"PYTHONPATH": str(ROOT), "DJANGO_SETTINGS_MODULE": "settings", "START_METHOD": start_method}
    done = subprocess.run(
        [sys.executable, *arguments], cwd=project, env=os.environ | variables, capture_output=True, text=True
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.parametrize(("processes", "start_method"), [("1", "spawn"), ("2", "spawn"), ("2", "fork")])
def test_the_runner_turns_it_on_for_manage_py_test(project, processes, start_method):
    output = run_python(project, "manage.py", "test", "--parallel", processes, start_method=start_method)

    assert "Ran 10 tests" in output


@pytest.mark.parametrize("processes", ["1", "2"])
def test_the_runner_can_be_mixed_into_a_projects_own(project, processes):
    (project / "runner.py").write_text(OWN_RUNNER)
    (project / "shop" / "test_cases.py").write_text(RECORDED_ERRORS)

    output = run_python(project, "manage.py", "test", "--testrunner=runner.Runner", "--parallel", processes)

    assert "Ran 2 tests" in output
    assert ("own remote runner" in output) is (processes == "2")


def test_the_fixture_turns_it_on_for_pytest(project):
    (project / "shop" / "test_functions.py").write_text(PYTEST_TESTS)

    assert "14 passed" in run_python(project, "-m", "pytest", "-q", "-W", "error")


def test_a_decorated_pytest_class_begins_after_the_migrations(project):
    (project / "pytest.ini").write_text("[pytest]\n")
    (project / "shop" / "test_functions.py").write_text(PYTEST_TESTS)

    assert "1 passed" in run_python(project, "-m", "pytest", "-q", "-W", "error", "-k", "TestImmediateAgain")


@pytest.mark.parametrize(
    ("decorator", "options"),
    [("", []), ("@run_jobs_immediately()", ["--testrunner=django.test.runner.DiscoverRunner"])],
    ids=["runner", "decorator"],
)
def test_a_crashed_job_fails_its_own_test_or_class(project, decorator, options):
    (project / "shop" / "test_cases.py").write_text(CRASHING_JOBS.format(decorator=decorator))

    output = run_python(project, "manage.py", "test", *options, status=1)

    assert re.findall(r"^ERROR: (\w+)", output, re.MULTILINE) == [
        "setUpClass",
        "test_1_crash",
        "test_3_crash_in_cleanup",
    ]
    assert "Ran 3 tests" in output


def test_the_job_errors_of_a_failed_set_up_fail_no_other_class(project):
    (project / "shop" / "test_cases.py").write_text(FAILING_SET_UPS)

    output = run_python(project, "manage.py", "test", status=1)

    failed_classes = set(re.findall(r"^ERROR: \w+ \(shop\.test_cases\.(\w+)", output, re.MULTILINE))
    assert failed_classes == {"A_Crash", "C_Crash"}
    assert "errors=4" in output  # each set-up's own, and its job's


def test_a_crashed_job_fails_a_parallel_run(project):
    (project / "shop" / "test_cases.py").write_text(CRASHING_JOBS.format(decorator=""))

    output = run_python(project, "manage.py", "test", "--parallel=2", "-k=crash", "-k=never", status=1)

    assert "no stock" in output


@pytest.mark.parametrize("decorator", ["", "@run_jobs_immediately()"], ids=["fixture", "decorator"])
def test_a_crashed_job_fails_its_own_test_or_class_under_pytest(project, decorator):
    tests = CRASHING_JOBS.format(decorator=decorator) + CRASHING_FUNCTIONS
    (project / "shop" / "test_cases.py").write_text(tests)

    output = run_python(project, "-m", "pytest", "-q", status=1)

    assert sorted(re.findall(r"^(FAILED|ERROR) \S+::(\w+)", output, re.MULTILINE)) == [
        ("ERROR", "test_never_runs"),
        ("ERROR", "test_never_runs_either"),
        ("FAILED", "test_1_crash"),
        ("FAILED", "test_3_crash_in_cleanup"),
        ("FAILED", "test_crash"),
    ]
    assert "2 passed" in output
