"""LEDGER_DATABASES is DATABASES as JSON, and LEDGER_NOTES the file where processes note what they do."""

import json
import os

import pymysql

pymysql.install_as_MySQLdb()

DATABASES = json.loads(os.environ["LEDGER_DATABASES"])
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django_backwave",
    "tests.stress.clusters.ledger",
]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
SECRET_KEY = "only for tests"
TIME_ZONE = "UTC"
