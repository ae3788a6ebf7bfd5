"""The two kinds of rules, intervals and crontabs, and their occurrences.

cronsim only finds the matching wall-clock times. It is never given a time zone, because its behaviour at
daylight saving changes depends on how a rule is written.
"""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from cronsim import CronSim

from django_backwave.features.schedules.crontab.describe import sentence
from django_backwave.features.schedules.crontab.parse import parsed
from django_backwave.features.schedules.decide import TICK, ScheduleRule

#: The units of an interval, in seconds.
UNITS = {"day": 86_400, "hour": 3_600, "minute": 60, "second": 1}

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DAY = timedelta(days=1)


class Every(ScheduleRule):
    """Fires at the multiples of an interval since 1970, so that all workers agree on the times."""

    def __init__(self, interval: timedelta) -> None:
        self._interval, self.zone = interval, UTC
        self.when = self.text = f"every {interval.total_seconds():.16g} s"

    def after(self, instant: datetime) -> datetime:
        """Return the next multiple."""
        return instant - (instant - _EPOCH) % self._interval + self._interval

    def before(self, instant: datetime) -> datetime:
        """Return the previous multiple."""
        return self.after(instant - TICK) - self._interval

    def explain(self) -> str:
        """Return the interval in the largest unit that divides it."""
        seconds = self._interval.total_seconds()
        unit = next((unit for unit in UNITS if not seconds % UNITS[unit]), "second")
        return f"Every {unit}" if seconds == UNITS[unit] else f"Every {seconds / UNITS[unit]:.16g} {unit}s"


class Cron(ScheduleRule):
    """Five crontab fields in a time zone."""

    def __init__(self, fields: str, zone: ZoneInfo) -> None:
        self.when, self.zone, self.text = fields, zone, f"{fields} {zone.key}"
        self._all_hours = len(parsed(fields).hours) == 24

    def after(self, instant: datetime) -> datetime:
        """Return the next occurrence."""
        # Near a clock change, a later wall-clock time can be an earlier moment, so search a little further.
        walls, found = CronSim(self.when, min(self._walls(instant))), list[datetime]()
        while True:
            wall = next(walls)
            found += [each for each in self._instants(wall) if each > instant]
            if found and wall >= max(self._walls(min(found))):
                return min(found)

    def before(self, instant: datetime) -> datetime:
        """Return the previous occurrence."""
        walls, found = CronSim(self.when, max(self._walls(instant)), reverse=True), list[datetime]()
        while True:
            wall = next(walls)
            found += [each for each in self._instants(wall) if each < instant]
            if found and wall <= min(self._walls(max(found))):
                return max(found)

    def explain(self) -> str:
        """Describe the matching wall-clock times in English."""
        return sentence(parsed(self.when))

    def as_named(self, occurrence: datetime) -> datetime:
        """Return an occurrence in local time. A time that the clocks skipped is shown as the rule has it."""
        local, unmoved = occurrence.astimezone(self.zone), self._walls(occurrence)[0]
        wall = local.replace(tzinfo=None)
        skipped = unmoved < wall and occurrence in self._instants(unmoved)
        if skipped and self._names(unmoved) and not self._names(wall):
            return unmoved.replace(tzinfo=self.zone)
        return local

    def _names(self, wall: datetime) -> bool:
        return next(CronSim(self.when, wall - TICK)) == wall

    def _walls(self, instant: datetime) -> list[datetime]:
        """Return a timestamp's wall-clock time under each UTC offset that the zone has within a day of it."""
        days = (-_DAY, timedelta(), _DAY)
        return [(instant + day).astimezone(self.zone).replace(tzinfo=None, fold=0) - day for day in days]

    def _instants(self, wall: datetime) -> tuple[datetime, ...]:
        """Return the occurrences, in UTC, for a matching wall-clock time.

        A time that occurs twice counts only the first time. A time that the clocks skip is postponed by the
        length of the gap. A rule that matches all 24 hours follows elapsed time instead.
        """
        first, second = (wall.replace(tzinfo=self.zone, fold=fold).astimezone(UTC) for fold in (0, 1))
        if not self._all_hours:
            return (first,)
        return () if second < first else (first, second)
