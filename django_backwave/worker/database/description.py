"""Says in a log line which database an alias stands for."""

import re

from django.db import connections


def describe_database(using: str) -> tuple[str, str]:
    """Return the name and the host that the settings give an alias, as values for a ``key=value`` line."""
    connection = connections[using]
    settings, options = connection.settings_dict, connection.settings_dict["OPTIONS"]
    name = options.get("dbname") or options.get("database") or settings["NAME"]
    if not name and options.get("service"):
        name = f"service:{options['service']}"
    host = "" if connection.vendor == "sqlite" else settings["HOST"] or options.get("host")
    return _as_log_value(name), _as_log_value(host)


def _as_log_value(setting: object) -> str:
    """Return a setting without the parts in which a URL or a connection string could have a password."""
    text = re.sub(r".*:.*@", "", str(setting or ""), flags=re.DOTALL)
    return re.split(r"\?|\s*\bpassword\s*=", text, flags=re.IGNORECASE)[0] or "-"
