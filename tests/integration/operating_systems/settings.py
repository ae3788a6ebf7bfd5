"""Settings of the tests' own process, which enqueues the project's jobs and looks at their outcomes."""

from tests.support.databases import default_database

SECRET_KEY = "only for tests"
INSTALLED_APPS = ["django_backwave", "shop"]
DATABASES = {"default": default_database()}
