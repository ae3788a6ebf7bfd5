"""The page of one job. Start at ``page.py``; each other module is one of its sections."""
