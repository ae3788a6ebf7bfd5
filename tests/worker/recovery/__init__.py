"""Outages, stuck handlers at an exit, and the take-over of dead workers, among real workers."""
