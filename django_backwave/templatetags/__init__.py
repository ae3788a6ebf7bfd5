"""The template tags of ``{% load backwave %}``."""
