"""Checks that ``Secret`` arguments can be encrypted. No message shows a key."""

from collections.abc import Iterator

from django.core.checks import CheckMessage, Error

from django_backwave import conf
from django_backwave.base import encryption
from django_backwave.client.jobs import BackWaveTask


def check_keys() -> Iterator[CheckMessage]:
    """Report a malformed key or a missing extra (E016)."""
    if problem := encryption.find_configuration_problem():
        message, remedy = problem
        yield Error(message, hint=remedy, id="django_backwave.E016")


def check_secret_handler(task: BackWaveTask) -> Iterator[CheckMessage]:
    """Report a handler that takes a ``Secret`` which no enqueue could encrypt (E017)."""
    if task.json_only:
        problem, remedy = "a plain @task takes only JSON", "Define it with @job."
    elif not conf.value("ENCRYPTION_KEYS"):
        problem, remedy = "BACKWAVE['ENCRYPTION_KEYS'] has no key", encryption.HOW_TO_MAKE_KEY
        if not encryption.IS_INSTALLED:
            remedy = f"{encryption.HOW_TO_INSTALL}. {remedy}"
    else:
        return
    yield Error(
        f"The job {task.job_name!r} takes a Secret, but {problem}.", hint=remedy, id="django_backwave.E017"
    )
