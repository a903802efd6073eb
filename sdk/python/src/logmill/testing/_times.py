"""Parses event times as the broker does."""

import re
from datetime import datetime

from .. import json
from .._convert import U64_MAX, time_ms

_RFC_3339 = re.compile(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[+-]\d\d:[0-5]\d)")


def parse_time_ms(data: bytes) -> int | None:
    """Parses a time that is written as milliseconds since the Unix epoch, or in RFC 3339. Returns
    it in milliseconds since the epoch, or None if it is invalid.
    """
    if number := re.fullmatch(rb"0*(\d{1,20})", data):
        ms = int(number[1])
        return ms if ms <= U64_MAX else None
    if not _RFC_3339.fullmatch(data):
        return None
    # A leap second counts as the second before it.
    text = data[:17] + b"59" + data[19:] if data[17:19] == b"60" else data
    try:
        return time_ms("a time", json.decode(b'"%b"' % text, datetime))
    except ValueError:
        return None
