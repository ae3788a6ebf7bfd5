"""The shop's settings with the theme of the admin that SHOP_THEME names."""

import os

from config.settings import *  # noqa: F403
from config.settings import INSTALLED_APPS

INSTALLED_APPS = [os.environ["SHOP_THEME"], *INSTALLED_APPS]

if os.environ["SHOP_THEME"] == "grappelli":
    ROOT_URLCONF = "tests.integration.browser.grappelli_urls"

# The themes need scripts and styles within their pages, but nothing from elsewhere.
SECURE_CSP = {"default-src": ["'self'", "'unsafe-inline'", "'unsafe-eval'", "data:"]}

JAZZMIN_SETTINGS = {"use_google_fonts_cdn": False}
JAZZMIN_UI_TWEAKS = {"default_theme_mode": "auto"}
