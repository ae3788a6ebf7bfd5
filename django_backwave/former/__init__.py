"""Paths that only migrations and pickles of earlier releases name: ``django_backwave`` looks here, too.

The folder must keep its name, because the running processes of those releases have it on their import path,
and would find nothing there after an upgrade in place.
"""
