"""The admin pages for schedules. Start at ``views.py``.

``forms.py`` validates input, ``display.py`` formats a schedule, and ``last_jobs.py`` lists its recent jobs.
"""
