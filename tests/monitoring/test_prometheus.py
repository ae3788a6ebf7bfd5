"""A real Prometheus scrapes the view twice over, and answers the dashboard's queries and the alerts."""

import json
import subprocess
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest

from django_backwave.models import Job, Pause
from django_backwave.store.operate import pause as pause_store
from tests.docs.code_blocks import DOCS
from tests.monitoring.support import TOKEN, add_to_tally, dead_letter_id
from tests.monitoring.why.support import register_live_worker
from tests.store.limits.handlers import single
from tests.store.limits.support import enqueue_for_tenants, start_jobs
from tests.support.factories import claimed_job, now_plus, ready_job
from tests.support.optional_programs import require_program
from tests.support.ports import free_port
from tests.support.processes import wait_until

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow, pytest.mark.only_on("sqlite")]


def dashboard_panels():
    return json.loads((DOCS / "monitoring" / "grafana.json").read_text())["panels"]


def panel_query(panel):
    return panel["targets"][0]["expr"].replace("$queue", ".*").replace("$database", ".*")


@pytest.fixture
def query_prometheus(django_db_setup, live_server, tmp_path, clock):
    # Before the test database is set up, it looks like one in memory, and the server's threads would share
    # the test's connection.
    require_program("prometheus")
    targets = [{"targets": [live_server.url.removeprefix("http://")], "labels": {"pod": pod}} for pod in "ab"]
    scraping = {
        "job_name": "shop",
        "metrics_path": "/backwave/metrics",
        "authorization": {"credentials": TOKEN},
        "static_configs": targets,
    }
    config = {
        "global": {"scrape_interval": "3s", "evaluation_interval": "1s"},
        "rule_files": [str(DOCS / "monitoring" / "alerts.yml")],
        "scrape_configs": [scraping],
    }
    (tmp_path / "prometheus.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{free_port()}"

    def ask(query):
        try:
            with urlopen(f"http://{address}/api/v1/query?{urlencode({'query': query})}") as answer:
                return [float(each["value"][1]) for each in json.load(answer)["data"]["result"]]
        except HTTPError as refusal:  # the server is still starting
            refusal.close()
        except OSError:
            pass
        return []

    with subprocess.Popen(
        [
            "prometheus",
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            f"--web.listen-address={address}",
        ],
        cwd=tmp_path,
    ) as server:
        yield ask
        server.kill()


def test_each_dashboard_panel_has_data_and_each_alert_rule_triggers(query_prometheus, settings):
    settings.BACKWAVE |= {"THRESHOLDS": {"max_due_age": 900}}
    (
        register_live_worker(queues=["default"]),
        claimed_job(queue="default"),
        ready_job(queue="mail", now=now_plus(-999)),
    )
    register_live_worker("gone", now=now_plus(-99)), claimed_job(worker="gone"), add_to_tally(1)
    wait_until(lambda: query_prometheus("backwave_wait_seconds_count") == [1, 1])
    add_to_tally(5), add_to_tally(5, "Timeout")
    wait_until(lambda: query_prometheus("backwave_wait_seconds_count") == [11, 11])

    def highest(panel):
        query = panel_query(panel)
        return wait_until(
            lambda: max(query_prometheus(query), default=0) > 0 and max(query_prometheus(query)), what=query
        )

    (
        enqueue_for_tenants(single, "aa"),
        start_jobs(),
        Job.objects.filter(name="single").update(due_at=now_plus(-999), enqueued_at=now_plus(-999)),
    )
    pause_store.pause(pause_store.NAME, "old", using="default")
    Pause.objects.update(at=now_plus(-9999))
    shown = {panel["title"]: highest(panel) for panel in dashboard_panels()}
    assert (len(shown), shown["Due jobs"], shown["Silent workers"], shown["Wait behind limits"]) == (
        12,
        1,
        1,
        999,
    )
    assert shown["Slots in use"] in (0.5, 1)  # before and after the scrape that sees the limit's job
    dead_letter_id(queue="other"), ready_job(queue="default", now=now_plus(-999))
    wait_until(
        lambda: len(query_prometheus('count by (alertname) (ALERTS{database="default"})')) == 6,
        what=lambda: query_prometheus("count by (alertname) (ALERTS)"),
    )


@pytest.mark.parametrize(
    ("older", "newer", "share"),
    [((1, 1), (2, 0), 1), ((0, 8), (8, 0), 1), ((8, 0), (2, 6), 1), ((1, 3), (2, 2), 0.5)],
)
def test_slots_in_use_does_not_add_up_the_slots_of_two_scrapes(older, newer, share, tmp_path):
    """Two web processes report the same workers, but are scraped at different times."""
    promtool = require_program("promtool", package="prometheus")
    [panel] = [each for each in dashboard_panels() if each["title"] == "Slots in use"]
    series = [
        {
            "series": f'backwave_worker_slots{{job="shop",database="default",pod="{pod}",state="{state}"}}',
            "values": str(count),
        }
        for pod, counts in (("a", older), ("b", newer))
        for state, count in zip(("busy", "free"), counts, strict=True)
    ]
    expected = {"expr": panel_query(panel), "exp_samples": [{"labels": "{}", "value": share}]}
    scenario = {"interval": "1m", "input_series": series, "promql_expr_test": [expected]}
    (tmp_path / "slots.yml").write_text(json.dumps({"tests": [scenario]}))

    result = subprocess.run(
        [promtool, "test", "rules", "slots.yml"], cwd=tmp_path, capture_output=True, text=True, check=False
    )

    assert result.returncode == 0, result.stdout + result.stderr
