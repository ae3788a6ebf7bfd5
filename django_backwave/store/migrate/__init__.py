"""Applies this app's migrations while workers and web processes go on using the tables."""
