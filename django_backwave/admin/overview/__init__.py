"""The overview dashboard, which is shown on this app's index page in the admin. Start at ``page.py``."""
