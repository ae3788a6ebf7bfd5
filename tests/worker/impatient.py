"""Loaded by a worker beside its handlers: a listener in its own thread tests its connection often."""

from django_backwave.worker import listener

listener.CONNECTION_CHECK_SECONDS = 0.2
