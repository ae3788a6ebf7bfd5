"""Parses, cleans and encodes text. These modules decide nothing about jobs."""
