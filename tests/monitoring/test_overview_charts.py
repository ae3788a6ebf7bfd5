"""The overview's charts and error table, for all jobs and for one job or queue."""

import math
import re
from datetime import UTC, datetime
from html import unescape

import pytest
from django.template import RequestContext, Template
from django.urls import resolve, reverse

from django_backwave import job
from django_backwave.admin.overview import charts, error_table
from django_backwave.core.tally import TallyKey, minute_of
from django_backwave.store import tally
from tests.admin.conftest import admin_url
from tests.monitoring.support import OVERVIEW_URL, add_to_tally, dead_letter_id, visible_text
from tests.support.factories import NOW, claimed_job, ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

DAY = 24 * 60


@job(name="charts.renamed", aliases=["charts.former"])
def renamed():
    pass


def section(html, name):
    return re.search(f'id="bw-{name}">(.*?)</section>', html, re.S)[1]


def bar_tooltips(html, title):
    chart = re.search(f'aria-label="{title}: .*?</svg>', html)[0]
    return re.findall("<title>(.*?)</title>", chart)


def error_table_rows(html):
    return [visible_text(row) for row in re.findall("<tr.*?</tr>", section(html, "failures"))[1:]]


def follow_link(client, html, text):
    return client.get(OVERVIEW_URL + unescape(re.search(f'href="([^"]*)"[^<]*{text}', html)[1])).text


def test_a_jobs_month_shows_when_it_became_slow(superuser):
    add_to_tally(10, name="report", ago=20 * DAY, seconds=0.2)
    add_to_tally(9, name="report", ago=DAY, seconds=1)
    add_to_tally(5, "Timeout", name="report", ago=DAY, seconds=60)
    add_to_tally(99, name="other", ago=DAY)
    tally.roll_up(using="default")
    add_to_tally(1, name="report", ago=DAY + 60, seconds=10)

    html = superuser.get(OVERVIEW_URL, {"job": "report", "span": "month"}).text

    assert bar_tooltips(html, "Run time") == ["Mon 9 Feb: 200 ms", "Sat 28 Feb: 1.9 s"]
    assert bar_tooltips(html, "Wait for a worker") == ["Mon 9 Feb: 500 ms", "Sat 28 Feb: 500 ms"]
    assert bar_tooltips(html, "Failed attempts per day") == ["Sat 28 Feb: 5"]
    assert [row.split()[0] for row in error_table_rows(html)] == ["report", "Timeout"]


def test_a_minute_without_successes_is_a_gap_and_a_run_time_of_zero_is_not(superuser):
    add_to_tally(1, ago=2, seconds=0)
    add_to_tally(1, "Timeout", ago=1)

    html = superuser.get(OVERVIEW_URL).text

    assert bar_tooltips(html, "Run time") == ["11:58: 0 ms"]
    assert "11:58 1 0 0 ms 500 ms 11:59 0 1 \N{EN DASH} \N{EN DASH}" in visible_text(html)


@pytest.mark.parametrize(
    ("zone", "hours"), [("Asia/Kolkata", [*[24] * 29, 18]), ("Europe/Berlin", [*[24] * 27, 23, 24, 15])]
)
def test_a_month_counts_each_hour_once_in_its_local_day(superuser, settings, clock, zone, hours):
    settings.TIME_ZONE = zone
    now = datetime(2026, 3, 31, 12, tzinfo=UTC)
    clock.advance(seconds=(now - NOW).total_seconds())
    keys = (
        TallyKey(minute_of(now) - ago, "hourly", "default", "succeeded") for ago in range(0, 31 * DAY, 60)
    )
    tally.add_counts({key: [1, 0, 0] for key in keys}, using="default")

    tooltips = bar_tooltips(superuser.get(OVERVIEW_URL, {"span": "month"}).text, "Jobs per day")

    assert [int(each.split()[-1]) for each in tooltips] == hours


def test_a_queue_has_only_the_last_hour_and_no_buttons_that_reach_other_queues(superuser):
    add_to_tally(3, "Timeout", name="send", queue="mail")
    add_to_tally(50, "Timeout", name="send", queue="bulk")
    dead_letter_id("Timeout", name="send", queue="bulk")

    html = superuser.get(OVERVIEW_URL, {"queue": "mail", "span": "week"}).text

    assert bar_tooltips(html, "Failed attempts per minute") == ["12:00: 3"]
    assert "Last 7 days" not in html
    assert error_table_rows(html) == ["send Charts 3 100 % failed \N{EN DASH}", "Timeout 3"]
    assert "Failed attempts, last hour 53" in visible_text(html)


def test_job_and_queue_can_be_combined(superuser):
    for count, name, queue in ((1, "send", "mail"), (2, "send", "bulk"), (4, "other", "mail")):
        add_to_tally(count, name=name, queue=queue)

    html = superuser.get(admin_url("overview", "changelist") + "?job=send&queue=mail", follow=True).text

    assert bar_tooltips(html, "Jobs per minute") == ["12:00: 1"]
    assert "Work done: send, queue mail" in html


def test_links_lead_from_a_queue_to_a_job_and_back_to_all_jobs(superuser):
    add_to_tally(1, name="x<b>&#", queue="q<b>&#")
    add_to_tally(2, name="x<b>&#")
    add_to_tally(4, name="other")
    html = superuser.get(OVERVIEW_URL).text

    for link, total in (("Charts of q", 1), ("Charts of x", 3), ("Last 7 days", 3), ("Show all jobs", 7)):
        html = follow_link(superuser, html, link)
        assert f">{total} in total" in html
        assert "<b>" not in html
    assert "Jobs per hour" in html


@pytest.mark.parametrize("typed", ["charts.renamed", "charts.former", ' "charts.renamed"\n'])
def test_a_jobs_charts_include_its_aliases(superuser, typed):
    add_to_tally(1, name="charts.former"), add_to_tally(2, name="charts.renamed"), add_to_tally(4)

    html = superuser.get(OVERVIEW_URL, {"job": typed}).text

    assert bar_tooltips(html, "Jobs per minute") == ["12:00: 3"]
    assert "not a known name" not in html


@pytest.mark.parametrize("parameter", ["job", "queue"])
@pytest.mark.parametrize(
    ("typed", "advice"),
    [("Invoices", "Did you mean “invoices”?"), ("\0" * 999, "Check")],
    ids=["case", "nul"],
)
def test_an_unknown_name_gets_a_warning_and_empty_charts(superuser, parameter, typed, advice):
    add_to_tally(1, name="invoices", queue="invoices")

    html = superuser.get(OVERVIEW_URL, {parameter: typed}).text

    assert f"is not a known name. {advice}" in html
    assert bar_tooltips(html, "Jobs per minute") == []


def test_a_listed_job_or_queue_without_ended_attempts_gets_no_warning(superuser):
    ready_job(queue="new"), claimed_job(name="first.run")

    for query in ({"queue": "new"}, {"job": "first.run"}):
        assert "not a known name" not in superuser.get(OVERVIEW_URL, query).text


def test_a_job_beyond_the_tallys_limit_says_where_it_is_counted(superuser, monkeypatch):
    monkeypatch.setattr("django_backwave.core.tally.MAX_NAMES", 1)
    add_to_tally(1, name="first"), add_to_tally(1, name="charts.renamed")

    assert "under “(other)”" in superuser.get(OVERVIEW_URL, {"job": "charts.renamed"}).text
    assert "under “(other)”" not in superuser.get(OVERVIEW_URL, {"job": "first"}).text


def test_a_jobs_totals_have_a_row_above_its_errors(superuser):
    (
        add_to_tally(84, name="pay"),
        add_to_tally(15, "Timeout", name="pay"),
        add_to_tally(1, "GiveUp", name="pay"),
    )
    dead_letter_id("GiveUp", name="pay")

    html = superuser.get(OVERVIEW_URL).text

    totals, *errors = error_table_rows(html)
    assert totals == "pay Charts 100 16 % failed 20 ms 95 % under 32 ms"
    assert [row.split()[:2] for row in errors] == [["GiveUp", "1"], ["Timeout", "15"]]
    assert '?state=dead-lettered&amp;job=pay&amp;error=GiveUp"><span class="bw-error">' in html


def test_each_average_says_which_attempts_it_covers(superuser):
    add_to_tally(1, seconds=0.1), add_to_tally(1, "Timeout", seconds=0.9)

    html = superuser.get(OVERVIEW_URL).text

    assert "100 ms on average for successful attempts" in section(html, "work")
    assert re.search("of the successful attempts.*100 ms", section(html, "failures"), re.S)
    assert re.search("including failed ones.*500 ms on average", section(html, "queues"), re.S)


@pytest.mark.parametrize(("most_rows", "name", "attempts"), [(2, "", 11), (1, "", 1), (1, "pay", 11)])
def test_a_large_month_shortens_only_the_table_of_all_jobs(superuser, monkeypatch, most_rows, name, attempts):
    monkeypatch.setattr(error_table, "MAX_TALLY_ROWS", most_rows)
    add_to_tally(1, name="pay"), add_to_tally(10, name="pay", ago=9 * DAY)

    html = superuser.get(OVERVIEW_URL, {"span": "month", "job": name}).text

    assert ">11 in total" in html
    assert error_table_rows(html)[0].startswith(f"pay Charts {attempts} ")
    assert ("the table covers 24 hours" in html) == (attempts == 1)


@pytest.mark.parametrize(
    ("seconds", "labels"),
    [
        (-1, ["1 ms", "2 ms"]),
        (0.9, ["500 ms", "1 s"]),
        (2.5, ["2 s", "4 s"]),
        (61, ["1 min", "2 min"]),
        (20 * 3600, ["1 d", "2 d"]),
    ],
)
def test_a_duration_axis_has_round_labels(seconds, labels):
    chart = charts.duration_chart([seconds, None], charts.TimeAxis(["a", "b"], {}), aria_label="")

    assert re.findall(">([^<]+)</text>", chart) == ["0", *labels]


@pytest.mark.parametrize("seconds", [math.inf, math.nan])
def test_a_corrupt_duration_is_still_drawn(seconds):
    assert "<rect" in charts.duration_chart([seconds], charts.TimeAxis(["a"], {}), aria_label="")


def test_the_tag_leaves_job_and_queue_parameters_to_a_projects_own_page(rf, admin_user):
    def render_dashboard(query):
        request = rf.get(reverse("admin:index") + query)
        request.user, request.resolver_match = admin_user, resolve(request.path)
        return Template("{% load backwave %}{% backwave_overview %}").render(RequestContext(request))

    add_to_tally(1, name="pay"), add_to_tally(2, name="other")

    html = render_dashboard("?job=42&queue=support")

    assert bar_tooltips(html, "Jobs per minute") == ["12:00: 3"]
    link = unescape(re.search('href="([^"]*)" aria-label="Charts of pay', html)[1])
    assert link == "?job=42&queue=support&backwave_job=pay#bw-work"
    assert bar_tooltips(render_dashboard(link), "Jobs per minute") == ["12:00: 1"]


def test_a_jobs_name_leads_to_its_dead_letters_if_it_has_any(superuser):
    add_to_tally(1, name="healthy"), add_to_tally(1, "Timeout", name="pay")
    dead_letter_id("GiveUp", name="pay")

    table = section(superuser.get(OVERVIEW_URL).text, "failures")

    links = re.findall(r'<th scope="row"><a href="[^?]*([^"]*)">(.*?)</a>', table)
    assert {visible_text(text): unescape(query) for query, text in links} == {
        "pay": "?state=dead-lettered&job=pay&error=GiveUp",
        "GiveUp": "?state=dead-lettered&job=pay&error=GiveUp",
        "Timeout": "?job=pay",
        "healthy": "?job=healthy",
    }


def test_an_empty_table_does_not_call_a_queue_of_snoozing_jobs_idle(superuser):
    tally.add_counts({TallyKey(minute_of(NOW), "poll", "mail", "snoozed"): [5, 1, 1]}, using="default")

    table = section(superuser.get(OVERVIEW_URL, {"queue": "mail"}).text, "failures")

    assert "No matching attempt succeeded or failed" in table
