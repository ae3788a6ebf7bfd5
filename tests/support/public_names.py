"""The public names of a module, which are more than its `__all__`."""

from types import ModuleType

#: These came after 0.6.0, so a star import must not bind them.
NOT_IN_ALL = {
    "django_backwave": ["Secret"],
    "django_backwave.operations": ["DeleteResult", "delete", "find"],
    "django_backwave.testing": ["ImmediateJobsRunner", "run_jobs_immediately"],
}


def public_names(module: ModuleType) -> list[str]:
    """Return a module's public names, sorted."""
    return sorted([*module.__all__, *NOT_IN_ALL.get(module.__name__, ())])
