"""The overview on the app's own admin page. Start at ``page.py``."""
