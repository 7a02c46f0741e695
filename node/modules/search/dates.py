"""Date functions for expressions. They take Unix timestamps and use UTC."""

import re
from collections.abc import Callable, Mapping
from math import floor
from typing import Final, NamedTuple

from ....extension import Error

_SECONDS_PER_DAY: Final = 86400
#: The end of the year 9999.
_TIMESTAMP_MAX: Final = 253402300800
_TIME_FORMAT_BYTES_MAX: Final = 128
_MONTHS: Final = (
    b"January", b"February", b"March", b"April", b"May", b"June", b"July", b"August",
    b"September", b"October", b"November", b"December",
)  # fmt: skip
_WEEKDAYS: Final = (
    b"Sunday",
    b"Monday",
    b"Tuesday",
    b"Wednesday",
    b"Thursday",
    b"Friday",
    b"Saturday",
)


class _Date(NamedTuple):
    """A calendar date. All fields except the year are zero-based; weeks start on Sunday."""

    year: int
    month: int
    day: int
    day_of_year: int
    weekday: int


def _days_before_year(year: int) -> int:
    """Return the number of days from 1970 to the start of a year."""
    last = year - 1
    return 365 * last + last // 4 - last // 100 + last // 400 - 719162


def _date_from_timestamp(seconds: float) -> _Date:
    days = floor(seconds / _SECONDS_PER_DAY)
    if abs(seconds) >= _TIMESTAMP_MAX:
        raise ValueError("the timestamp is out of range")
    year = 1971 + floor(days / 365.2425)
    while _days_before_year(year) > days:
        year -= 1
    day = days - _days_before_year(year)
    day_of_year = day
    february = _days_before_year(year + 1) - _days_before_year(year) - 337
    month = 0
    for length in (31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30):
        if day < length:
            break
        month = month + 1
        day = day - length
    return _Date(year, month, day, day_of_year, (days + 4) % 7)


DATE_FUNCTIONS: Final[Mapping[str, Callable[[float], float]]] = {
    "minute": lambda seconds: seconds // 60 * 60,
    "hour": lambda seconds: seconds // 3600 * 3600,
    "day": lambda seconds: seconds // _SECONDS_PER_DAY * _SECONDS_PER_DAY,
    "month": lambda seconds: (
        (seconds // _SECONDS_PER_DAY - _date_from_timestamp(seconds).day) * _SECONDS_PER_DAY
    ),
    "year": lambda seconds: _date_from_timestamp(seconds).year,
    "monthofyear": lambda seconds: _date_from_timestamp(seconds).month,
    "dayofmonth": lambda seconds: _date_from_timestamp(seconds).day + 1,
    "dayofweek": lambda seconds: _date_from_timestamp(seconds).weekday,
    "dayofyear": lambda seconds: _date_from_timestamp(seconds).day_of_year,
}


def format_time(seconds: float, template: bytes) -> bytes | None:
    """Format a timestamp like `strftime`, or return None if the input is out of range.

    Raise Error for unsupported format codes.
    """
    if not abs(seconds) < _TIMESTAMP_MAX or len(template) > _TIME_FORMAT_BYTES_MAX:
        return None
    date = _date_from_timestamp(seconds)
    seconds_of_day = floor(seconds) % _SECONDS_PER_DAY
    month = _MONTHS[date.month]
    weekday = _WEEKDAYS[date.weekday]
    numbers = {b"y": date.year % 100, b"m": date.month + 1, b"d": date.day + 1}
    numbers |= {
        b"H": seconds_of_day // 3600,
        b"M": seconds_of_day // 60 % 60,
        b"S": seconds_of_day % 60,
    }
    codes = {code: b"%02d" % number for code, number in numbers.items()}
    codes |= {b"Y": b"%d" % date.year, b"j": b"%03d" % (date.day_of_year + 1), b"%": b"%"}
    codes |= {b"B": month, b"b": month[:3], b"A": weekday, b"a": weekday[:3]}
    codes |= {b"F": b"%(Y)b-%(m)b-%(d)b" % codes, b"T": b"%(H)b:%(M)b:%(S)b" % codes}
    try:
        return re.sub(rb"(?s)%(.?)", lambda found: codes[found[1]], template)
    except KeyError:
        raise Error("a code in the format of timefmt is not supported by Clustrio") from None
