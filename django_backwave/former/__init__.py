"""Paths that only pickles of earlier releases name: ``django_backwave`` looks here, too."""
