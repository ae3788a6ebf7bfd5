"""Our column in the table for users of django-rq, huey and Django-Q2 is run as the page shows it.

Each row has a test that is named after its first cell.
"""

import sys
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from types import ModuleType

import pytest
from django.core.management import call_command
from django.http import HttpRequest

from django_backwave import JobState, operations
from django_backwave.exceptions import DuplicateKey, InvalidArguments
from django_backwave.models import Attempt, Job
from django_backwave.testing import run_jobs, run_schedules, virtual_clock
from tests.docs.code_blocks import code_in_last_column, find_code_block
from tests.docs.project import Project
from tests.docs.support import run_with_retries

pytestmark = pytest.mark.django_db(transaction=True)

PAGE = "other-queues.md"
CELLS_BY_TEST = {
    f"test_how_to_{purpose.replace(' ', '_').lower()}": cell
    for purpose, cell in code_in_last_column(PAGE, "Equivalents").items()
}
START = datetime(2027, 6, 1, tzinfo=UTC)
IMPORTS = """
from datetime import timedelta
from django.utils.module_loading import import_string
from django_backwave import (
    Backoff, GiveUp, JobState, Limit, Retry, Snooze, enqueue_many, job, operations, schedule, schedules
)
from django_backwave.testing import run_jobs, run_jobs_immediately
"""


def job_source(options="", body="return number * 2", signature="f(number)"):
    return f"@job({options})\ndef {signature}:\n    {body}\n"


class ExampleModule(ModuleType):
    """The module in which the table's code runs."""

    def exec_module(self, code):  # by this name `schedule()` knows an import
        exec(code, vars(self))  # noqa: S102

    def define(self, *arguments, **keywords):
        self.exec_module(job_source(*arguments, **keywords))

    def evaluate(self, code, **names):
        return eval(code, vars(self) | names)  # noqa: S307


@pytest.fixture
def cell(request):
    """Return the pieces of code in the row of the running test."""
    return CELLS_BY_TEST[request.node.originalname]


@pytest.fixture
def clock():
    with virtual_clock(START) as clock:
        yield clock


@pytest.fixture
def shop(empty_registries, monkeypatch, clock):
    module = ExampleModule("shop_tasks")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    module.exec_module(IMPORTS)
    return module


@pytest.fixture
def evaluate(shop):
    """Return a function that evaluates code, in which `f` is a job that doubles a number."""
    shop.define()
    return shop.evaluate


def run_for_outputs(**options):
    return [run.result.output for run in run_jobs(**options)]


def seconds_between_attempts():
    starts = Attempt.objects.order_by("started_at").values_list("started_at", flat=True)
    return [(later - earlier).total_seconds() for earlier, later in pairwise(starts)]


def test_each_row_has_a_test():
    assert [name for name in globals() if name.startswith("test_how_to_")] == list(CELLS_BY_TEST)


def test_the_first_example_runs_and_leftover_calls_name_enqueue(shop):
    shop.exec_module(find_code_block(PAGE, "def send_receipt"))

    with pytest.raises(TypeError, match="enqueue"):
        shop.send_receipt(7)
    with pytest.raises(AttributeError, match="enqueue"):
        shop.send_receipt.delay(7)
    shop.send_receipt.enqueue(7)

    assert run_with_retries() == ["succeeded"]


def test_how_to_enqueue(evaluate, cell):
    evaluate(*cell)

    assert run_for_outputs() == [14]


def test_how_to_call_directly(evaluate, cell):
    assert evaluate(*cell) == 14
    assert not Job.objects.exists()


def test_how_to_enqueue_by_path(evaluate, cell):
    evaluate(*cell, path="shop_tasks.f")

    assert run_for_outputs() == [14]


def test_how_to_enqueue_many(evaluate, cell):
    evaluate(*cell)

    assert run_for_outputs() == [14, 16]


def test_how_to_choose_a_queue(shop, cell):
    shop.define(*cell)
    shop.f.enqueue(7)

    assert Job.objects.get().queue == "high"


def test_how_to_group_jobs(evaluate, cell):
    result = evaluate(*cell).enqueue(7)

    assert str(Job.objects.get(tags__value="import").pk) == result.id


@pytest.mark.parametrize("when", [timedelta(hours=1), START + timedelta(hours=1)])
def test_how_to_run_later(evaluate, cell, when):
    evaluate(*cell, when=when).enqueue(7)

    assert run_for_outputs(until=timedelta(minutes=59)) == []
    assert run_for_outputs(until=timedelta(minutes=2)) == [14]


def test_how_to_expire(evaluate, cell, clock):
    evaluate(*cell).enqueue(7)
    clock.advance(seconds=61)
    run_jobs()

    assert Job.objects.get().state == JobState.CANCELLED


def test_how_to_go_first(shop, evaluate, cell):
    shop.f.enqueue(1)
    evaluate(*cell).enqueue(7)

    assert run_for_outputs() == [14, 2]


def test_how_to_avoid_duplicates(evaluate, cell):
    for _ in range(2):
        evaluate(*cell).enqueue(7)
        evaluate(*cell).enqueue(7)

        assert run_for_outputs() == [14]


def test_how_to_know_the_id_early(shop, evaluate, cell):
    prepare, read_id, enqueue = cell
    shop.exec_module(prepare)

    assert not Job.objects.exists()
    assert evaluate(read_id) == evaluate(enqueue).id


def test_how_to_retry_twice(shop, cell):
    shop.define(*cell, body="raise OSError")
    shop.f.enqueue(7)

    assert run_with_retries() == ["failed"] * 3
    assert seconds_between_attempts() == [60, 60]


def test_how_to_vary_the_delay(shop, cell):
    backoff, _cap = cell
    shop.define(backoff, body="raise OSError")
    shop.f.enqueue(7)

    assert run_with_retries() == ["failed"] * 10
    assert seconds_between_attempts()[:3] == pytest.approx([10, 20, 40], rel=0.21)
    assert seconds_between_attempts()[-1] == pytest.approx(300, rel=0.21)


def test_how_to_run_again(shop, cell):
    snooze, retry = cell
    shop.define("max_attempts=1", snooze, "f()")
    shop.define("max_attempts=1", retry, "g()")
    snoozing, retrying = shop.f.enqueue(), shop.g.enqueue()

    runs = run_jobs(until=timedelta(seconds=90))

    assert [run.result.id for run in runs] == [snoozing.id, retrying.id, snoozing.id]


def test_how_to_give_up(shop, cell):
    give_up, _admins, discard_on = cell
    shop.define(body=give_up)
    shop.define(discard_on, "raise KeyError", "g()")
    shop.f.enqueue(7)
    shop.g.enqueue()

    runs = run_jobs(until=timedelta(days=1), raise_errors=False)

    assert [run.result.state for run in runs] == [JobState.DEAD_LETTERED, JobState.CANCELLED]


HANGING_BODY = """try:
        time.sleep(3600)
    except Exception:
        print("caught", flush=True)
"""


@pytest.mark.slow
def test_how_to_time_out(tmp_path, cell):
    [options] = cell
    source = job_source(options, HANGING_BODY, "f()")
    project = Project(tmp_path, tasks=f"import time{IMPORTS}{source}")
    project.run_script("from shop.tasks import f; f.using(timeout=1, max_attempts=1).enqueue()")

    assert "caught" not in project.manage("backwave_worker", "--drain")
    assert Attempt.objects.get().error_class.endswith("TimedOut")


@pytest.mark.slow
def test_how_to_get_a_new_process(tmp_path, cell):
    options, flags = cell
    source = job_source(options, "return os.getpid()", "f()")
    project = Project(tmp_path, tasks=f"import os{IMPORTS}{source}")
    project.run_script("from shop.tasks import f; f.enqueue(); f.enqueue()")

    project.manage("backwave_worker", "--drain", "--concurrency", "1", *flags.split())

    first, second = Job.objects.filter(state=JobState.SUCCEEDED)
    assert first.output != second.output


def test_how_to_get_the_output(shop, evaluate, cell):
    result = shop.f.enqueue(7)
    run_jobs()

    assert evaluate(*cell, id=result.id) == 14


def test_how_to_keep_results(shop, cell, clock):
    shop.define(*cell)
    shop.f.enqueue(7)
    run_jobs()

    for seconds, kept in [(499, 1), (2, 0)]:
        clock.advance(seconds=seconds)
        call_command("backwave_prune")
        assert Job.objects.count() == kept


def test_how_to_chain(shop, evaluate, cell):
    child, parents = cell
    shop.define("takes_context=True", f"return [each.output for each in {parents}]", "g(context)")

    evaluate(child, result=shop.f.enqueue(7)).enqueue()

    assert run_for_outputs() == [14, [14]]


def test_how_to_wait_for_several(shop, evaluate, cell):
    shop.define(body="return 'last'", signature="g()")
    first, second = shop.f.enqueue(1), shop.f.using(run_after=timedelta(hours=1)).enqueue(2)

    evaluate(*cell, first=first, second=second).enqueue()

    assert run_for_outputs(until=timedelta(hours=2)) == [2, 4, "last"]


def test_how_to_react_to_the_end(shop, cell):
    child, reaction = cell
    shop.define(body="return text", signature="g(text)")
    shop.define(reaction, "if number: raise GiveUp('why')")
    succeeding, failing = shop.f.enqueue(0), shop.f.enqueue(1)

    shop.evaluate(child, result=succeeding).enqueue("after a success")
    shop.evaluate(child, result=failing).enqueue("after a failure")

    assert set(run_for_outputs()) - {None} == {"after a success", "after a failure", failing.id}


def test_how_to_see_the_running_job(shop, cell):
    options, body = cell
    shop.define(options, body, "f(context)")
    shop.f.enqueue()

    [run] = run_jobs()

    assert run.result.progress.share == 0.5


def test_how_to_change_a_job(shop, evaluate, cell):
    cancel, requeue, reschedule = cell
    result = shop.f.enqueue(7)

    evaluate(cancel, result=result)
    assert run_for_outputs() == []
    evaluate(requeue, result=result)
    evaluate(reschedule, id=result.id, when=START + timedelta(hours=1))
    assert run_for_outputs() == []
    assert run_for_outputs(until=timedelta(hours=2)) == [14]


def test_how_to_pause_a_task(shop, evaluate, cell):
    shop.f.enqueue(7)

    evaluate(*cell, path="shop_tasks.f")
    assert run_for_outputs() == []
    operations.resume(name="shop_tasks.f")
    assert run_for_outputs() == [14]


@pytest.mark.slow
def test_how_to_run_one_at_a_time(tmp_path, cell):
    source = job_source(*cell, body="print('start'); time.sleep(0.2); print('end')", signature="f()")
    project = Project(tmp_path, tasks=f"import time{IMPORTS}{source}")
    project.run_script("from shop.tasks import f; f.enqueue(); f.using(queue_name='high').enqueue()")

    assert project.manage("backwave_worker", "--max-jobs", "2").split() == ["start", "end"] * 2


def test_how_to_limit_the_rate(shop, cell):
    shop.define(*cell)
    for number in range(12):
        shop.f.enqueue(number)

    assert len(run_jobs(until=timedelta(seconds=59))) in (9, 10)
    run_jobs(until=timedelta(seconds=60))
    assert Job.objects.filter(state=JobState.SUCCEEDED).count() == 12


def test_how_to_schedule(shop, cell, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    shop.define(body="pass", signature="g()")
    for code in cell:
        shop.exec_module(code)

    run_schedules("shop_tasks.g", "nightly", until=timedelta(days=1))

    assert [job.due_at for job in Job.objects.all()] == [START.replace(hour=1)] * 2


def test_how_to_schedule_in_utc(shop, cell, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    shop.define(body="pass", signature="g()")
    shop.exec_module(*cell)

    run_schedules("shop_tasks.g", until=timedelta(days=1))

    assert Job.objects.get().due_at == START.replace(hour=3)


def test_how_to_repeat_daily_or_weekly(shop, cell):
    shop.define(body="pass", signature="g()")
    shop.next_run = START.replace(hour=9)
    shop.exec_module(*cell)

    run_schedules("shop_tasks.g", until=timedelta(days=2), run=True)

    assert [job.due_at for job in Job.objects.order_by("due_at")] == [
        START.replace(hour=9),
        START.replace(day=2, hour=9),
    ]


def test_how_to_empty_a_queue(shop, evaluate, cell):
    shop.f.enqueue(1)
    shop.f.using(queue_name="high").enqueue(7)

    evaluate(*cell)

    assert run_for_outputs() == [14]


def test_how_to_requeue_all_failures(shop, cell):
    shop.define(body="raise GiveUp('why')")
    failed = shop.f.enqueue(7)
    shop.f.enqueue(8).cancel()
    run_jobs()

    shop.evaluate(*cell)

    assert [run.result.id for run in run_jobs()] == [failed.id]


@pytest.mark.slow
def test_how_to_run_a_worker(tmp_path, cell):
    project = Project(tmp_path, tasks=IMPORTS + job_source(body="print(queue)", signature="f(queue)"))
    project.run_script(
        "from shop.tasks import f\n"
        "for queue in ['other', 'default', 'high', 'high']: f.using(queue_name=queue).enqueue(queue)"
    )

    printed = project.manage("backwave_worker", "--concurrency", "1", *" ".join(cell).split())

    assert printed.split() == ["high", "high", "default"]


def test_how_to_run_jobs_in_tests(shop, evaluate, cell):
    immediately, on_request = cell
    with evaluate(immediately):
        assert shop.f.enqueue(7).output == 14
    result = shop.f.enqueue(8)

    evaluate(on_request)

    assert result.wait(0) == 16


def test_a_handler_that_returns_a_model_instance_is_dead_lettered(shop):
    shop.Job = Job
    shop.define(body="return Job.objects.get()")
    shop.f.enqueue(7)

    assert run_with_retries() == ["failed"]
    assert Job.objects.get().state == JobState.DEAD_LETTERED


def test_a_leftover_option_of_django_q2_becomes_an_argument(shop):
    shop.define(body="return kwargs", signature="f(**kwargs)")
    shop.f.enqueue(timeout=5, group="mail", hook="shop.done")

    assert run_for_outputs() == [{"timeout": 5, "group": "mail", "hook": "shop.done"}]


@pytest.mark.parametrize("value", [HttpRequest(), Job, {7}, b"\xff", {7: 3}])
def test_arguments_that_need_pickle_are_refused(shop, value):
    shop.define()

    with pytest.raises(InvalidArguments):
        shop.f.enqueue(value)


@pytest.mark.parametrize("option", ["run_after", "expires", "id"])
def test_options_without_an_equivalent_are_refused(shop, option):
    with pytest.raises(TypeError, match=f"option '{option}'"):
        shop.define(f"{option}=60")


# The table for procrastinate.

FOR_PROCRASTINATE = code_in_last_column(PAGE, "procrastinate")


def test_a_lock_keeps_the_order_and_a_dead_letter_holds_it_up(shop):
    shop.define("max_attempts=1", "return 1 / number")
    [locked] = map(shop.evaluate, FOR_PROCRASTINATE["a lock"])
    first, _ = locked.enqueue(number=0), locked.enqueue(number=2)

    assert [run.outcome for run in run_jobs(raise_errors=False)] == ["failed"]
    first.discard()
    assert run_for_outputs() == [0.5]


def test_a_lock_without_an_order_lets_a_due_job_pass_a_delayed_one(shop):
    shop.define(*FOR_PROCRASTINATE["a lock without an order"])
    shop.f.using(run_after=timedelta(days=30)).enqueue(number=7)
    shop.f.enqueue(number=7)

    assert run_for_outputs() == [14]


def test_a_queueing_lock_allows_one_job_that_has_not_started(shop):
    shop.define(body="raise Retry(60)")
    [unique] = map(shop.evaluate, FOR_PROCRASTINATE["a queueing lock"])

    assert unique.enqueue(number=1).created
    assert not unique.enqueue(number=2).created
    with pytest.raises(DuplicateKey):
        unique.using(on_conflict="reject").enqueue(number=2)
    run_jobs()
    assert unique.enqueue(number=3).created


def test_two_retries_are_three_attempts(shop):
    shop.define(*FOR_PROCRASTINATE["retries"], "raise ValueError")
    shop.f.enqueue(number=7)

    run_with_retries()

    assert seconds_between_attempts() == [60, 60]


def test_a_periodic_task_gets_its_timestamp(shop, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    shop.define(body="return timestamp.timestamp()", signature="f(timestamp)")
    shop.exec_module(*FOR_PROCRASTINATE["a periodic task"])

    [result] = run_schedules("shop_tasks.f", until=timedelta(days=1), run=True)

    assert result.output == START.replace(hour=3).timestamp()
