"""A worker's lines in a terminal."""

import contextvars
import logging

from django.core.management.color import no_style

from django_backwave.management.console import TerminalFormatter
from django_backwave.worker.reporting.outcome_lines import ATTEMPT_ENDED_LINE
from django_backwave.worker.running.state import running_job
from tests.support.factories import claimed_job


def format_line(template, *args, **attributes):
    fields = {"name": "django_backwave.worker", "levelno": logging.INFO, "msg": template, "args": args}
    return TerminalFormatter(no_style()).format(logging.makeLogRecord(fields | attributes)).partition("] ")[2]


def test_attributes_of_the_projects_record_factory_change_no_line():
    args = ("0123456789abcdef", "shop.mail", "default", 2, "succeeded", 3.0, "")

    line = format_line(ATTEMPT_ENDED_LINE, *args, duration=None, job_id="-", action="checkout")

    assert line == format_line(ATTEMPT_ENDED_LINE, *args)
    assert line.startswith("shop.mail …89abcdef succeeded after 3")
    assert line.endswith(", attempt 2")


def test_line_from_within_a_job_names_it_once(db):
    job, context = claimed_job(), contextvars.copy_context()
    context.run(running_job.set, (job, None))

    line = context.run(format_line, "action=step_ended job=%s name=%s step=pay", job.job_id, job.name)

    assert line == f"{job.name} …{str(job.job_id)[-8:]} step ended step=pay"
