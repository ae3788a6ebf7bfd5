"""A job whose code and options a test can change while it waits, as a deploy does."""

import inspect
from collections import Counter
from datetime import timedelta

import pytest

from django_backwave import job
from django_backwave.models import Job, Mark
from django_backwave.testing import run_jobs
from tests.app.models import Entry

STEP_NAMES = ("charge", "book", "approved", "ship", "refund", "pause", "mail")
DAY = timedelta(days=1)

_code = []


@job(takes_context=True, steps=STEP_NAMES, max_attempts=3)
def flow(context):
    return _code[-1](context)


@job(takes_context=True, steps=STEP_NAMES, max_attempts=3)
async def aflow(context):
    return await _code[-1](context)


class EditableWorkflow:
    """`calls` counts how often the function of each step has run."""

    def __init__(self, replay):
        self.replay, self.calls, self.result, self.before = replay, Counter(), None, []

    def deploy(self, code=None, task=flow, **options):
        """Give the job other code, or other options."""
        if code is not None:
            _code.append(code)
        for name, value in options.items():
            self.before.append((task, name, getattr(task, name)))
            object.__setattr__(task, name, value)

    def start(self, code, *, until=None, limit=None, **options):
        """Enqueue a job with this code, and run it."""
        self.deploy(code)
        self.result = (aflow if inspect.iscoroutinefunction(code) else flow).using(**options).enqueue()
        return self.run(until, limit=limit)

    def run(self, until=None, **options):
        return run_jobs(until=until, **{"raise_errors": False, "replay": self.replay} | options)

    def does(self, name, value=None):
        """Return a step's function. It raises `value` if that is an exception."""

        def function():
            self.calls[name] += 1
            if isinstance(value, BaseException):
                raise type(value)(*value.args)
            return value

        return function

    @property
    def row(self):
        return Job.objects.get(pk=self.result.id)

    @property
    def end(self):
        """The job's state, with its output or its cause."""
        row = self.row
        return row.job_state.label, row.cause or row.output

    def marks(self):
        rows = Mark.objects.filter(job_id=self.result.id).exclude(kind=None).order_by("pk")
        return [(each.name, "failed" if each.error else "done" if each.done_at else "open") for each in rows]


def _editable_workflow(replay):
    made = EditableWorkflow(replay)
    yield made
    _code.clear()
    for task, name, value in reversed(made.before):
        object.__setattr__(task, name, value)


@pytest.fixture(params=[False, True], ids=["straight", "replayed"])
def workflow(request, db, clock):
    yield from _editable_workflow(request.param)


@pytest.fixture
def plain_workflow(db, clock):
    """A workflow without `replay`."""
    yield from _editable_workflow(False)


def create_entry(key="booked"):
    return Entry.objects.create(key=key).key


def entry_keys():
    return sorted(Entry.objects.values_list("key", flat=True))
