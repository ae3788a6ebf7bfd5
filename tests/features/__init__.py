"""The add-ons in `django_backwave/features`, with one folder for each."""
