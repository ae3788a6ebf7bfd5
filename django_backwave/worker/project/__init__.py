"""Adapts a worker to the project's context variables, logging, tracing and gevent."""
