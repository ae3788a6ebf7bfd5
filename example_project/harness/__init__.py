"""Puts the shop through faults: the commands ``demo``, ``chaos`` and ``shop``, and the trouble buttons.

A real project has no such app. The shop imports nothing from it, and runs without it.
"""
