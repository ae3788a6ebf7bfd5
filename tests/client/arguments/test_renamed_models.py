"""A proxy with a renamed model's old name keeps stored jobs and schedules working, as the messages say."""

import pytest

from django_backwave import job, schedules
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.app.models import OpenVoucher, Voucher
from tests.client.arguments.support import breaking_changes, manifest_text

pytestmark = pytest.mark.django_db


@job
def redeem(voucher: Voucher):
    return [isinstance(voucher, Voucher), voucher.note]


@pytest.fixture
def stored_under_old_name(clock):
    """Store a job and a schedule as code did whose model was named OpenVoucher, which is a proxy today."""
    Voucher.objects.create(note="gift")
    old = OpenVoucher._base_manager.get()
    schedules.put("redeem", redeem, "@daily", args=[old])
    return redeem.enqueue(old)


@pytest.fixture
def without_proxy(stored_under_old_name, monkeypatch):
    monkeypatch.delitem(Voucher._meta.app_config.models, "openvoucher")


@pytest.mark.usefixtures("without_proxy")
def test_a_stranded_job_and_schedule_advise_a_proxy():
    schedules.run_now("redeem")
    run_jobs(raise_errors=False)

    assert ["add a proxy model with the old name" in each.cause for each in Job.objects.all()] == [True, True]


@pytest.mark.usefixtures("stored_under_old_name")
def test_a_proxy_with_the_old_name_lets_the_job_and_the_schedule_run():
    schedules.run_now("redeem")

    assert [run.result.output for run in run_jobs()] == [[True, "gift"]] * 2


def test_the_manifest_advises_a_proxy_and_accepts_one():
    after = manifest_text(None, tier=Voucher)

    [line] = breaking_changes(after.replace("app.Voucher", "app.Coupon"), after)

    assert "keep a proxy model with the old name" in line
    assert breaking_changes(after.replace("app.Voucher", "app.OpenVoucher"), after) == []
