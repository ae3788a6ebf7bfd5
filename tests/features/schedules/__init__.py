"""Schedules: rules, declarations, looks, stored ones, pages and real workers."""
