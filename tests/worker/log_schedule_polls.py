"""A worker that imports this says when its scheduler has looked for schedules."""

from django_backwave.features.schedules.scheduler import Scheduler, logger

_round = Scheduler._poll_once


def _poll_and_log(scheduler, timetable):
    rest = _round(scheduler, timetable)
    logger.warning("the scheduler has looked")
    return rest


Scheduler._poll_once = _poll_and_log
