"""The test names the database, and the entries of BACKWAVE."""

import json
import os

SECRET_KEY = "only for tests"
DEBUG = True
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["django_backwave", "shop"]
DATABASES = {"default": json.loads(os.environ["SHOP_DATABASE"])}
BACKWAVE = json.loads(os.environ["SHOP_BACKWAVE"])

if "CELERY_APP" in BACKWAVE:
    CELERY_BROKER_URL = "backwave://"
