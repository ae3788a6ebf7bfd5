"""The environment for a process that runs this one's command line again."""

from django_backwave import _EARLY_ENVIRONMENT, system


def starting_environment() -> dict[str, str]:
    """Return the variables with which this process was started.

    The new process repeats the imports. With ``os.environ`` it would miss what they have removed, and have
    twice what they append. Without ``/proc``, only the changes since this package's import can be left out.
    """
    return system.environment_at_start() or dict(_EARLY_ENVIRONMENT)
