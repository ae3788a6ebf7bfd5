"""Integrations with Celery, Prometheus, OpenTelemetry and Sentry. Each needs its library installed."""
