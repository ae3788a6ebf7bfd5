"""Builds the hints of the Celery checks, with each setting spelled as in the project's own configuration.

For example, ``broker_url`` may be ``CELERY_BROKER_URL`` or ``BROKER_URL``, depending on the app's namespace.
"""

import os
from typing import Any

#: Celery 3's names for the settings. An app without a namespace reads these names from Django's settings, or
#: from an old-style configuration module.
_CELERY_3_NAMES = {
    "broker_transport": "BROKER_TRANSPORT",
    "broker_url": "BROKER_URL",
    "broker_write_url": "BROKER_WRITE_URL",
    "result_backend": "CELERY_RESULT_BACKEND",
    "task_protocol": "CELERY_TASK_PROTOCOL",
    "task_queues": "CELERY_QUEUES",
}


def broker_hint(app: Any) -> str:
    """Return a hint that tells the user how to make a Celery app send its tasks to ``backwave://``."""
    steps = [_setting_instructions(app, "broker_url", '"backwave://"', argument="broker")]
    for setting in ("broker_write_url", "broker_transport"):
        if app.conf.get(setting):
            steps.append(f"Remove {describe_setting(app, setting)}.")
    steps += _environment_removal_hints("CELERY_BROKER_URL", "CELERY_BROKER_WRITE_URL")
    return " ".join(steps)


def result_backend_hint(app: Any) -> str:
    """Return a hint that tells the user how to configure a working result backend for a Celery app."""
    steps = [
        _setting_instructions(
            app, "result_backend", 'the URL of your Redis or "django-db"', argument="backend"
        ),
        *_environment_removal_hints("CELERY_RESULT_BACKEND"),
        "Don't derive it from the broker's URL.",
        'For "django-db", install django-celery-results, add "django_celery_results" to INSTALLED_APPS, and '
        "run manage.py migrate.",
    ]
    return " ".join(steps)


def describe_setting(app: Any, setting: str) -> str:
    """Return a setting's name in the app's configuration, and Celery's own name if that differs."""
    name = _name_in_configuration(app, setting)
    return f"the setting {name}" if name == setting else f"the setting {name} ({setting} in app.conf)"


def _setting_instructions(app: Any, setting: str, value: str, *, argument: str) -> str:
    if not _loaded_setting_names(app):
        return (
            f"Your app doesn't read Django's settings, so set {argument}= of Celery() to {value}. "
            f"Remove any {setting} that your code puts into app.conf."
        )
    place = "Django's settings" if _reads_django_settings(app) else "your Celery configuration module"
    return (
        f"In {place}, set {_name_in_configuration(app, setting)} to {value}. "
        f"Remove any {argument}= of Celery(), and any {setting} that your code puts into app.conf."
    )


def _environment_removal_hints(*names: str) -> list[str]:
    return [f"Remove {name} from the environment." for name in names if os.environ.get(name)]


def _name_in_configuration(app: Any, setting: str) -> str:
    if app.namespace:
        name = f"{app.namespace.rstrip('_')}_{setting}"
        return name.upper() if app.namespace.isupper() else name.lower()
    has_old_names = any(key.startswith(("BROKER_", "CELERY")) for key in _loaded_setting_names(app))
    return _CELERY_3_NAMES[setting] if has_old_names or _reads_django_settings(app) else setting


def _loaded_setting_names(app: Any) -> list[str]:
    """Return the setting names that the app has loaded, for example with ``config_from_object()``."""
    loaded = app.loader.conf
    return [] if loaded is None else list(loaded)


def _reads_django_settings(app: Any) -> bool:
    return "INSTALLED_APPS" in _loaded_setting_names(app)
