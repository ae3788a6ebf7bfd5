"""Prometheus, OpenTelemetry and Sentry. Each module needs the extra of its name."""
