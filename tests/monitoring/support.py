"""Short ways to make numbers, and to read them."""

import os
import re
from collections import Counter
from contextlib import contextmanager
from html import unescape

from django.db import connection, connections
from django.test import Client
from prometheus_client.parser import text_string_to_metric_families

from django_backwave.core.outcome import ErrorInfo, Failed
from django_backwave.core.tally import Span, TallyKey, minute_of
from django_backwave.models import Job, Tally
from django_backwave.monitoring import health
from django_backwave.store import tally
from tests.monitoring.why.support import JOB_NAME
from tests.support.databases import chosen_database
from tests.support.factories import NOW, claimed_job, make_report, second_connection, settle_reports

FULL_SIZE = bool(os.environ.get("BACKWAVE_TEST_FULL"))


TOKEN = "a token for the tests"
BEARER = {"Authorization": f"Bearer {TOKEN}"}
OVERVIEW_URL = "/admin/django_backwave/"

#: The doctor's checks that the virtual clock and other tests on the same server set off.
SERVER_WIDE_CHECKS = {"clock", "open-transactions"}
if chosen_database() == "mysql":  # InnoDB has one history list for all databases
    SERVER_WIDE_CHECKS.add("dead-rows")


def clear_caches():
    health.concern_cache.found.clear()
    health.dead_count_cache.found.clear()


def add_to_tally(count, error="", *, ago=0, name=JOB_NAME, queue="default", bucket=5, seconds=0.02, now=NOW):
    kind = TallyKey(minute_of(now) - ago, name, queue, "failed" if error else "succeeded", error, bucket)
    tally.add_counts({kind: [count, count * seconds, count * 0.5]}, using="default")


def tally_totals(span=Span.EVER):
    """Return the attempts by outcome and error."""
    found = Counter()
    for row in Tally.objects.filter(span__in=(Span.FRESH, span)):
        found[row.outcome, row.error] += row.count
    return found


def dead_letter_id(error="ValueError", *, now=NOW, **changes):
    job = claimed_job(now=now, **{"queue": "default", **changes})
    settle_reports(
        make_report(
            job, Failed(ErrorInfo(class_path=f"shop.{error}", message="s3cret", traceback=""), final=True)
        ),
        now=now,
    )
    return job.job_id


def visible_text(html):
    return " ".join(unescape(re.sub("<[^>]*>", " ", html.replace("<wbr>", ""))).split())


def scrape_metrics():
    """Return the samples by their names and the values of their labels."""
    text = Client().get("/backwave/metrics", headers=BEARER).text
    return {
        " ".join([sample.name.removeprefix("backwave_"), *sample.labels.values()]): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


@contextmanager
def table_locked(model=Job):
    """Hold a table as a migration does."""
    with second_connection() as other, connections[other].cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute(f"LOCK TABLE {model._meta.db_table} {'WRITE' * (connection.vendor == 'mysql')}")
        yield


# Sentry's events.

SECRET = "open sesame"


def exception_type(event):
    return event["exception"]["values"][-1]["type"] if "exception" in event else None


def frames_with_secret(events):
    """Return this package's frames that show the secret."""
    return {
        f"{frame['module']}.{frame['function']}"
        for event in events
        for part in ("exception", "threads")
        for value in event.get(part, {}).get("values", ())
        for frame in (value.get("stacktrace") or {}).get("frames", ())
        if str(frame["module"]).startswith("django_backwave.") and SECRET in str(frame.get("vars"))
    }


def overview_lines(client):
    """Return each line's word, and the first reason on the page to which its "Why?" leads."""
    html, found = client.get(OVERVIEW_URL).text, []
    assert "data-cut" not in html
    for word, line in re.findall('<li data-word="(.*?)">(.*?)</li>', html):
        pages = [client.get(unescape(link)) for link in re.findall('href="(.*?)"', line)]
        assert {page.status_code for page in pages} <= {200}
        found.append(" ".join([word, *re.findall('data-code="(.*?)"', pages[0].text if pages else "")[:1]]))
    assert ("All is well" in html) == (not found)
    return found
