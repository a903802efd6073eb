"""Windows that follow the calendar of a time zone. They are stored like tumbling windows."""

from collections.abc import Callable
from datetime import date, datetime, time, timedelta, tzinfo
from enum import Enum
from typing import TypeVar

from ._codec import Codec
from ._convert import to_datetime, to_text
from ._window import DisjointWindows, Late, too_large
from .keyed import TimeDomain

T = TypeVar("T")

# The start of the year 2400. Later times are rejected, because not all SDKs have time zone rules
# for them.
_TIME_END_MS = 13_569_465_600_000


class Period(Enum):
    """The length of a calendar window. A week begins on Monday."""

    DAY = "day"
    WEEK = "week"
    MONTH = "month"
    QUARTER = "quarter"
    YEAR = "year"


_MONTHS = {Period.MONTH: 1, Period.QUARTER: 3, Period.YEAR: 12}


def _load_zone(name: str) -> tzinfo:
    """Loads a time zone from the package `tzdata`, or raises `ValueError` for an unknown name.
    `ZoneInfo(name)` would prefer the system's database in a unit test, unlike in a component.
    """
    # Imported here, so that modules without calendar windows do not have these in their memory.
    from importlib.resources import files
    from zoneinfo import ZoneInfo

    if name not in (files("tzdata") / "zones").read_text(encoding="utf-8").split():
        raise ValueError(
            f'unknown time zone "{name}"; expected an IANA name such as "Europe/Berlin"'
        )
    with (files("tzdata") / "zoneinfo" / name).open("rb") as file:
        return ZoneInfo.from_file(file, name)


class Periods:
    """A division of time into the days, weeks or other periods of one time zone."""

    def __init__(self, period: Period, zone: str) -> None:
        self._period = Period(period)
        self._zone = _load_zone(to_text("zone", zone))
        self.layout = [f"period: {self._period.value}", f"zone: {zone}"]
        self._latest = (0, 0)
        """The start and end of the period that was last looked up, which most records are in."""

    def bounds_ms(self, time_ms: int) -> tuple[int, int]:
        """Returns the start (inclusive) and the end (exclusive) of the period that contains
        `time_ms`, in milliseconds since the Unix epoch.
        """
        if time_ms >= _TIME_END_MS:
            raise too_large(time_ms)
        if not self._latest[0] <= time_ms < self._latest[1]:
            day = to_datetime(time_ms).astimezone(self._zone).date()
            # The time is in the next period if the clocks were set back across midnight.
            ahead = int(self._start_ms(day, 1) <= time_ms)
            self._latest = (self._start_ms(day, ahead), self._start_ms(day, ahead + 1))
        return self._latest

    def _start_ms(self, day: date, ahead: int) -> int:
        """Returns the start of the period that is `ahead` periods after the one that contains
        `day`, in milliseconds since the Unix epoch, or 0 if that is before the epoch.
        """
        if months := _MONTHS.get(self._period):
            years, month = divmod(((day.month - 1) // months + ahead) * months, 12)
            first = date(day.year + years, month + 1, 1)
        elif self._period is Period.WEEK:
            first = day + timedelta(weeks=ahead, days=-day.weekday())
        else:
            first = day + timedelta(days=ahead)
        return max(int(datetime.combine(first, time(), self._zone).timestamp()) * 1000, 0)


class Calendar(DisjointWindows[T]):
    """Windows of a day, week, month, quarter or year in a time zone, used like `Tumbling`.

    A day begins when the local clocks first reach its date, so it may have 23 or 25 hours. Raises
    `ValueError` if `zone` is not an IANA name, such as `Europe/Berlin`.
    """

    def __init__(
        self,
        name: str,
        type: type[T] | Codec[T],
        *,
        period: Period,
        zone: str,
        reduce: Callable[[T, T], T],
        late: Late = Late.DEAD_LETTER,
        domain: TimeDomain = TimeDomain.EVENT,
    ) -> None:
        super().__init__(name, type, reduce, late, domain)
        self._periods = Periods(period, zone)

    def _describe_shape(self) -> list[str]:
        return ["kind: calendar windows", *self._periods.layout]

    def _start_ms(self, end_ms: int) -> int:
        return self._periods.bounds_ms(end_ms - 1)[0]

    def _end_ms(self, time_ms: int) -> int:
        return self._periods.bounds_ms(time_ms)[1]
