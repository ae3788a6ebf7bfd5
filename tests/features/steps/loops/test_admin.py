"""What a job's page says about its loop."""

from datetime import date

import pytest

from django_backwave import GiveUp, operations
from django_backwave.models import Mark
from tests.admin.conftest import admin_url, staff_client
from tests.app.models import Seat
from tests.features.steps.loops.support import create_accounts, loop_over
from tests.features.steps.support import DAY


def job_page(client, result):
    response = client.get(admin_url("job", "change", result.id))
    assert response.status_code == 200
    return response.text


@pytest.mark.parametrize("error", [OSError, GiveUp])
def test_the_page_names_the_failed_row_until_the_loop_has_passed_it(plain_workflow, superuser, error):
    errors = [error("no address")]

    def fail_once(account):
        if account.pk == 1241 and errors:
            raise errors.pop()

    plain_workflow.start(loop_over(create_accounts(2000), fail_once, batch_size=50))
    page = job_page(superuser, plain_workflow.result)
    assert "1,240 of 2,000 rows" in page
    assert "Failed at app.Account 1241" in page

    operations.requeue([plain_workflow.result.id])
    plain_workflow.run(DAY)

    page = job_page(superuser, plain_workflow.result)
    assert "2,000 of 2,000 rows" in page
    assert "Finished up to app.Account 2000" in page


def test_keys_are_escaped_and_need_the_permission_for_payloads(plain_workflow, superuser):
    Seat.objects.bulk_create(Seat(hall="<b>s3cret", day=date(2027, 1, day)) for day in (1, 2))
    plain_workflow.start(lambda context: context.each_batch("book", Seat.objects, lambda _: 1 / 0), until=DAY)

    restricted = job_page(staff_client("viewer", "view_job"), plain_workflow.result)

    assert "0 of 2 rows" in restricted
    assert "s3cret" not in restricted
    assert "Failed at app.Seat (&lt;b&gt;s3cret, 2027-01-01) to (" in job_page(
        superuser, plain_workflow.result
    )


@pytest.mark.parametrize("damage", [{"result": [1]}, {"detail": "{"}, {"detail": "[]"}, {"detail": None}])
def test_an_unreadable_position_does_not_break_the_page(plain_workflow, superuser, damage):
    plain_workflow.start(loop_over(create_accounts(2)))
    Mark.objects.update(**damage)

    assert "of 2 rows" not in job_page(superuser, plain_workflow.result)


@pytest.mark.parametrize("has_loop", [True, False])
def test_the_form_for_a_copy_warns_that_a_loop_starts_again(plain_workflow, superuser, has_loop):
    plain_workflow.start(
        loop_over(create_accounts(2)) if has_loop else lambda context: context.step("book", int)
    )

    page = superuser.get(admin_url("job", "enqueue", plain_workflow.result.id)).text

    assert 'class="button default">Enqueue' in page
    assert ("the copy starts from its first row" in page) is has_loop
