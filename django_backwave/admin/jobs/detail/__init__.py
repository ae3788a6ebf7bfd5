"""The page of one job. Start at ``detail_page.py``."""
