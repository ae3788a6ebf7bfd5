"""Paths that only migrations and pickles of earlier releases name: ``django_backwave`` looks here, too."""
