"""Settings of the shop: SQLite in a folder beside manage.py, or the database in DATABASE_URL."""

import os
from pathlib import Path

from django.utils.csp import CSP

from config.database import database_from_url, sqlite_database

BASE_DIR = Path(__file__).resolve().parent.parent

# The directory for runtime files: the SQLite database and the call logs.
FOLDER = Path(os.environ.get("SHOP_FOLDER") or BASE_DIR / "var").absolute()

SECRET_KEY = "only for this example"
DEBUG = True

INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
    "django_backwave",
    "harness",  # makes trouble for the shop, and comes first because it extends the shop's templates
    "shop",
]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.middleware.csp.ContentSecurityPolicyMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]
ROOT_URLCONF = "config.urls"
WSGI_APPLICATION = "config.wsgi.application"
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]

DATABASE_URL = os.environ.get("DATABASE_URL")
DATABASES = {
    "default": database_from_url(DATABASE_URL)
    if DATABASE_URL
    else sqlite_database(str(FOLDER / "shop.sqlite3"))
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True
TIME_ZONE = "UTC"
STATIC_URL = "static/"

# A strict policy works, because neither the shop nor the admin uses external or inline resources.
SECURE_CSP = {
    "default-src": [CSP.SELF],
    "base-uri": [CSP.NONE],
    "form-action": [CSP.SELF],
    "frame-ancestors": [CSP.NONE],
    "object-src": [CSP.NONE],
}

# The order list polls every second, so log only the requests that fail.
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "loggers": {"django.server": {"level": "WARNING"}, "shop": {"level": "INFO"}},
}

# With SHOP_RABBITMQ_HOST the shop publishes orders and consumes bank transfers; see shop/messages.py.
RABBITMQ = {
    key: os.environ.get(f"SHOP_RABBITMQ_{key}") for key in ("HOST", "PORT", "USER", "PASSWORD", "VHOST")
}

BACKWAVE = {"METRICS_TOKEN": os.environ.get("METRICS_TOKEN")}
# No worker serves this queue. The overview says so at once, and not after the usual two minutes.
BACKWAVE |= {"THRESHOLDS": {"queues": {"abroad": {"max_standstill": 0.01}}}}
if RABBITMQ["HOST"]:
    BACKWAVE |= {"RABBITMQ": RABBITMQ, "MODULES": ["shop.messages"]}

# The call log of the fake payment gateway; see shop/gateway.py.
GATEWAY_FILE = Path(os.environ.get("SHOP_GATEWAY_FILE") or FOLDER / "gateway.jsonl")

# The call log of the fake carrier; see shop/carrier.py.
CARRIER_FILE = FOLDER / "carrier.jsonl"
