"""Provides the environment variables for a child that runs this process's command line again."""

from django_backwave import _EARLY_ENVIRONMENT, system


def starting_environment() -> dict[str, str]:
    """Return the variables with which this process was started.

    The new process repeats the project's imports, which may change ``os.environ``. If it inherited those
    changes, it would miss removed variables and get appended values twice. Without ``/proc``, only the
    changes since this package's import can be undone.
    """
    return system.environment_at_start() or dict(_EARLY_ENVIRONMENT)
