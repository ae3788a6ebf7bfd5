"""NETWORK_DATABASE is DATABASES["default"] as JSON."""

import json
import os

DATABASE = json.loads(os.environ["NETWORK_DATABASE"])

if "mysql" in DATABASE["ENGINE"] and os.environ.get("BACKWAVE_TEST_MYSQL_DRIVER", "pymysql") == "pymysql":
    import pymysql

    pymysql.install_as_MySQLdb()
    DATABASE["OPTIONS"]["read_timeout"] = 30  # as docs/databases.md says, for it gets no keepalives

DATABASES = {"default": DATABASE}
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django_backwave",
    "tests.stress.network",
]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
SECRET_KEY = "only for tests"
TIME_ZONE = "UTC"
