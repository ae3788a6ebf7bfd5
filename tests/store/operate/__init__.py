"""Operators' writes."""
