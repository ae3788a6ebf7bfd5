"""The adapters for OpenTelemetry, Sentry and Celery."""
