"""Reads the rules of schedules, and turns wall times into instants.

cronsim only says which wall times match. It never sees a time zone, because its behaviour on nights when
clocks change depends on how a rule is spelt.
"""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from difflib import get_close_matches
from functools import cache, lru_cache
from zoneinfo import ZoneInfo, available_timezones

from cronsim import CronSim, CronSimError
from django.conf import settings

from django_backwave.core.bounds import LONGEST, RULE_LENGTH
from django_backwave.core.schedules import TICK, Rule
from django_backwave.core.typed import cleaned
from django_backwave.exceptions import InvalidSchedule

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DAY = timedelta(days=1)

#: Where the search for a first occurrence begins when a rule is checked.
_ANY_TIME = datetime(2000, 1, 1)

_SHORTHANDS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

#: The five fields, with what each may hold.
_FIELDS = {
    "minute": "0 to 59",
    "hour": "0 to 23",
    "day of month": "1 to 31, L or LW",
    "month": "1 to 12, or jan to dec",
    "day of week": "0 to 7, or sun to sat",
}

_LONG_NAME = re.compile(
    r"(?:mon|tues|wednes|thurs|fri|satur|sun)day|january|february|march|april|june|july|august"
    r"|(?:septem|octo|novem|decem)ber"
)


class Every(Rule):
    """The multiples of an interval since 1970, so all workers name the same instants."""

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
        units = {"day": 86_400, "hour": 3_600, "minute": 60, "second": 1}
        seconds = self._interval.total_seconds()
        unit = next((unit for unit in units if not seconds % units[unit]), "second")
        return f"Every {unit}" if seconds == units[unit] else f"Every {seconds / units[unit]:.16g} {unit}s"


class Cron(Rule):
    """Five crontab fields in a time zone."""

    def __init__(self, fields: str, zone: ZoneInfo) -> None:
        self.when, self.zone, self.text = fields, zone, f"{fields} {zone.key}"
        self._all_hours = len(CronSim(fields, _ANY_TIME).hours) == 24

    def after(self, instant: datetime) -> datetime:
        """Return the next occurrence."""
        # Near a change of the clocks a later wall time can be an earlier instant, so look a little further.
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
        """Return cronsim's sentence, or the fields where it has none."""
        try:
            return CronSim(self.when, _ANY_TIME).explain()
        except Exception:  # it accepts more than it can explain, such as a step of a step
            return self.when

    def _walls(self, instant: datetime) -> list[datetime]:
        """Return an instant as a wall time, by each offset that the zone has within a day of it."""
        days = (-_DAY, timedelta(), _DAY)
        return [(instant + day).astimezone(self.zone).replace(tzinfo=None, fold=0) - day for day in days]

    def _instants(self, wall: datetime) -> tuple[datetime, ...]:
        """Return the occurrences of a matching wall time.

        One that comes twice counts the first time, and a skipped one comes later by the gap. A rule of all
        24 hours goes by elapsed time instead.
        """
        first, second = (wall.replace(tzinfo=self.zone, fold=fold).astimezone(UTC) for fold in (0, 1))
        if not self._all_hours:
            return (first,)
        return () if second < first else (first, second)


def rule_of(when: object, tz: object = None) -> Rule:
    """Return the rule that a user gave. Raises InvalidSchedule."""
    if isinstance(when, str):
        return _cron(when, zone_of(settings.TIME_ZONE if tz is None else tz))
    if not isinstance(when, timedelta):
        raise InvalidSchedule(
            f'The time must be five crontab fields, such as "0 7 * * *", or a timedelta, got {when!r:.80}. '
            "For a time that comes once, enqueue with using(run_after=...)."
        )
    if tz is not None:
        raise InvalidSchedule("A timedelta counts in UTC, so it takes no tz. Leave it out, or use a crontab.")
    if not 1 <= when.total_seconds() <= LONGEST:
        raise InvalidSchedule(f"An interval must be 1 to {LONGEST:,} seconds, got {when.total_seconds():g}.")
    return Every(when)


def stored_rule(text: str) -> Rule:
    """Return the rule with this ``text``. Raises InvalidSchedule."""
    if interval := re.fullmatch(r"every (\d{1,10}(?:\.\d+)?) s", text):
        return rule_of(timedelta(seconds=float(interval[1])))
    fields, _, zone = text.rpartition(" ")
    return rule_of(fields, zone)


def zone_of(tz: object) -> ZoneInfo:
    """Return a time zone by its name, in any letter case. Raises InvalidSchedule."""
    name = cleaned(str(tz)[:RULE_LENGTH]).replace(" ", "_")
    with suppress(KeyError, ValueError, OSError):
        return ZoneInfo(name)
    zones = {each.lower(): each for each in zone_names()}
    if name.lower() in zones:
        return ZoneInfo(zones[name.lower()])
    spellings = {each.rpartition("/")[2]: zones[each] for each in zones} | zones
    advice = "Write one such as 'Europe/Berlin'." if zones else "This system has none: pip install tzdata."
    for nearest in get_close_matches(name.lower(), spellings, n=1, cutoff=0.8):
        advice = f"Did you mean {spellings[nearest]!r}?"
    raise InvalidSchedule(f"There is no time zone {tz!r:.80}. {advice}")


@cache
def zone_names() -> list[str]:
    """Return the names of all time zones."""
    return sorted(available_timezones() - {"localtime"})


@lru_cache(maxsize=4096)
def _cron(typed: str, zone: ZoneInfo) -> Cron:
    fields = _fields(typed)
    for place, (name, allowed) in enumerate(_FIELDS.items()):
        if not _comes(["*"] * place + [fields[place]] + ["*"] * (4 - place)):
            raise InvalidSchedule(
                f"The {name} in {typed!r} is {fields[place]!r}, and must be {allowed}. You can also write *, "
                "a list (1,3), a range from low to high (1-5) or a step (*/2)."
            )
    if not _comes(fields):
        raise InvalidSchedule(f"There is no such date: {typed!r}. For the last day of a month write L.")
    # "*/90" looks like every 90 minutes, and would mean every hour.
    for field, most, unit in ((fields[0], 60, "minutes"), (fields[1], 24, "hours")):
        if (step := max(map(int, re.findall(r"/(\d+)", field)), default=1)) > most:
            raise InvalidSchedule(
                f"The step in {typed!r} is {step} {unit}, and a crontab's can be {most} at most. "
                f"In code you can give timedelta({unit}={step})."
            )
    return Cron(" ".join(fields), zone)


def _fields(typed: str) -> list[str]:
    """Return the five fields in one spelling. cronsim would read the first of six as seconds."""
    if len(typed) > RULE_LENGTH:
        raise InvalidSchedule(f"A time may have {RULE_LENGTH} characters, got {len(typed):,}. Use ranges.")
    text = re.sub(r"\s*,\s*", ",", cleaned(typed).lower())
    text = _LONG_NAME.sub(lambda name: name[0][:3], _SHORTHANDS.get(text, text))
    if time := re.fullmatch(r"([01]?\d|2[0-3])[:.]([0-5]\d)", text):
        raise InvalidSchedule(f"Write {typed!r} as minute and hour: {int(time[2])} {int(time[1])} * * *")
    if text.startswith("@"):
        raise InvalidSchedule(f"There is no shorthand {typed!r}. There are: {', '.join(_SHORTHANDS)}.")
    fields = text.split()
    if len(fields) != len(_FIELDS):
        raise InvalidSchedule(
            f"A time needs 5 fields, and {typed!r} has {len(fields)}. They are: {', '.join(_FIELDS)}. "
            "For 7:00 every day write 0 7 * * *"
        )
    fields[4] = re.sub(r"(?<!sun)(?<!0)-sun", "-7", fields[4])  # for cronsim sat-sun runs backwards
    return fields


def _comes(fields: list[str]) -> bool:
    try:
        return next(CronSim(" ".join(fields), _ANY_TIME), None) is not None
    except CronSimError:
        return False
