"""Celery's empty tasks on backwave:// and on other brokers."""
