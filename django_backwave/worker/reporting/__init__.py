"""The log lines and Django's signals about attempts. Start at ``reporter.py``."""
