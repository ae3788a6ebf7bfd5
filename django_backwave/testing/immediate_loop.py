"""The loop of one run of the immediate mode, and how it differs from that of ``run_jobs()``."""

import sys
from collections.abc import Sequence

from django_backwave.base.ids import new_id
from django_backwave.core.outcome import Outcome
from django_backwave.core.work import Claimed
from django_backwave.models import Job
from django_backwave.testing.immediate_chains import Chains
from django_backwave.testing.immediate_delays import OverdueJobs, may_have_overdue_jobs
from django_backwave.testing.immediate_errors import JobErrors
from django_backwave.testing.inline_worker import RunJobsLoop, _InlineWorker
from django_backwave.testing.runs import Run, raise_unexpected_errors


class ImmediateLoop(RunJobsLoop):
    """Keeps handlers' errors for later, ignores the real time, and limits only chains of attempts."""

    def __init__(self, aliases: Sequence[str], errors: JobErrors | None) -> None:
        """Run the jobs of these databases. Their errors are added to ``errors``, unless that is None."""
        super().__init__(None, sys.maxsize, None, raise_errors=False, replay=False, aliases=aliases)
        self._aliases, self._errors = aliases, errors
        self._chains, self._overdue = Chains(), OverdueJobs()
        self._id_before_attempt = new_id()

    def run(self) -> list[Run]:
        """Run jobs until none is due."""
        try:
            return super().run()
        finally:
            self._overdue.restore()

    def _claim_next_job(self, worker: _InlineWorker) -> Claimed | None:
        if may_have_overdue_jobs(worker.using):
            with worker.time_stopped() as now:  # so that no job comes due between the two calls
                self._overdue.hide(worker.using, now)
                job = worker.claim_next_job()
        else:
            job = worker.claim_next_job()
        self._id_before_attempt = new_id()
        return job

    def _check_attempt(self, job: Claimed, run: Run, reported: Outcome, caught: list[BaseException]) -> None:
        if self._errors is not None:
            try:
                raise_unexpected_errors(run, reported, caught)
            except BaseException as error:  # a handler may also raise SystemExit or CancelledError
                self._errors.add(error)
        # A process makes its ids in increasing order, so these jobs were enqueued during the attempt.
        enqueued = Job.objects.filter(pk__range=(self._id_before_attempt, new_id())).values_list("pk", "name")
        self._chains.add_attempt(job, [row for alias in self._aliases for row in enqueued.using(alias)])
