"""Refuses a library that is older than its extra requires.

pip enforces an extra's version only if the extra is named, and many projects install the library directly.
The app checks those that the settings use, and a module that users import checks its own. A library that no
integration uses may have any version.
"""

import re
import sys
from typing import NamedTuple

from django.core.exceptions import ImproperlyConfigured

from django_backwave import conf


class Library(NamedTuple):
    """The library of an extra. ``version_attribute`` is the dotted path of its own version, if it has one."""

    distribution: str
    minimum: str
    version_attribute: str = ""


#: A test compares these versions with the extras in pyproject.toml.
LIBRARIES = {
    "celery": Library("celery", "5.7", "celery.__version__"),
    "encryption": Library("cryptography", "51", "cryptography.__version__"),
    "opentelemetry": Library("opentelemetry-api", "1.46", "opentelemetry.version.__version__"),
    "prometheus": Library("prometheus-client", "0.27"),
    "rabbitmq": Library("pika", "1.5.2", "pika.__version__"),
    "sentry": Library("sentry-sdk", "3.0", "sentry_sdk.VERSION"),
}


def require(extra: str) -> None:
    """Raise ImproperlyConfigured if an extra's library is too old. Other checks report a missing one.

    An ImportError would not do, because callers take that for a missing library and go on without it.
    """
    library = LIBRARIES[extra]
    installed = _installed_version(library)
    if installed is not None and _sort_key(installed) < _sort_key(library.minimum):
        raise ImproperlyConfigured(
            f"django-backwave needs {library.distribution} {library.minimum} or newer, but {installed} is "
            f'installed. Upgrade it: pip install "{library.distribution}>={library.minimum}"'
        )


def require_at_startup() -> None:
    """Stop any process, even one that runs no checks, if the settings use a library that is too old.

    Otherwise enqueues would fail in views and in jobs, and Sentry would run without the filters for secrets.
    """
    is_used_by_extra = {
        "celery": conf.has_celery(),
        "encryption": conf.is_set("ENCRYPTION_KEYS") and conf.value("ENCRYPTION_KEYS"),
        "opentelemetry": _has_hook_of("opentelemetry"),
        "rabbitmq": conf.is_set("RABBITMQ") and conf.value("RABBITMQ") is not None,
        "sentry": _has_hook_of("sentry"),
    }
    for extra, is_used in is_used_by_extra.items():
        if is_used:
            require(extra)


def _has_hook_of(extra: str) -> bool:
    """Whether ``AROUND`` or ``ON_ENQUEUE`` names a hook of an extra. The settings may be invalid."""
    return any(
        f"django_backwave.contrib.{extra}." in str(conf.value(key))
        for key in ("AROUND", "ON_ENQUEUE")
        if conf.is_set(key)
    )


def _installed_version(library: Library) -> str | None:
    # Prefer the loaded module. Reading the metadata takes about 20 ms, and a bundled library may have none.
    module, _, attribute = library.version_attribute.rpartition(".")
    if version := getattr(sys.modules.get(module), attribute, None):
        return str(version)
    from importlib import metadata

    try:
        return metadata.version(library.distribution)
    except metadata.PackageNotFoundError:
        return None


def _sort_key(version: str) -> tuple[list[int], bool]:
    """Order versions as pip does: 3.0 equals 3.0.0, and its pre-releases come before it."""
    release, suffix = re.findall(r"([\d.]*)(.*)", version)[0]
    numbers = [int(number) for number in release.split(".") if number]
    return [*numbers, 0, 0, 0][:3], not suffix.startswith(("a", "b", "rc", "dev"))
