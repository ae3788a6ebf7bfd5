"""The views outside the admin."""
