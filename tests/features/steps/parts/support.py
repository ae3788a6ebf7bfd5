"""Parts for the editable workflow. Each has its own queue, so that a test decides when and how it ends."""

from django_backwave import job
from django_backwave.core.outcome import ErrorInfo, Failed
from tests.store.latches.support import enqueue_job

GIVES_UP = Failed(ErrorInfo(class_path="builtins.ValueError", message="torn", traceback=""), final=True)


@job
def square(number):
    return number * number


def run_only_the_workflow(workflow):
    return workflow.run(queue="default")


def state_labels(results):
    return [each.state.label for each in results]


def start_waiting(workflow, count=2, *, if_failed="wait", before_parking=None, then=None, **options):
    """Run a job until it waits, and return its parts. Its output will be the list of their states.

    `before_parking` gets the parts after their commit, while the job still runs. `then` gets the context
    after the wait.
    """
    parts = []

    def enqueue_parts():
        parts.extend(enqueue_job() for _ in range(count))
        return parts

    def code(context):
        try:
            results = context.wait_for("ship", enqueue_parts, if_failed=if_failed)
        finally:
            if before_parking and context.attempt == 1:
                before_parking(*parts)
        if then:
            then(context)
        return state_labels(results)

    workflow.start(code, limit=1, **options)
    return parts
