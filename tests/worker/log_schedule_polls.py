"""A worker that imports this says when its scheduler has looked for schedules."""

from django_backwave.features.schedules.scheduler import Scheduler, logger

_round = Scheduler._poll_once


def _round_and_say_so(scheduler, timetable):
    rest = _round(scheduler, timetable)
    logger.warning("the scheduler has looked")
    return rest


Scheduler._poll_once = _round_and_say_so
