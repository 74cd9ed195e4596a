"""Checks arguments and converts them for the extension."""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta, timezone
from typing import Any, Literal
from uuid import UUID

from ._native import Stream, Table

Data = bytes | bytearray | str
Headers = Mapping[str, Data] | Mapping[bytes, Data] | Iterable[tuple[Data, Data]]
Start = Literal["oldest", "newest"]
Streams = Stream | Table | Iterable[Stream | Table]
Time = datetime | int
"""A datetime with a time zone, or microseconds since 1970."""

EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
ID_BYTES = 16


def at_most_one(**arguments: object) -> None:
    given = [name for name, value in arguments.items() if value is not None]
    if len(given) > 1:
        raise ValueError(f"{' and '.join(given)} exclude each other")


def check_choice(name: str, value: str, *choices: str) -> None:
    if value not in choices:
        raise ValueError(f"{name} ({value!r}) must be {' or '.join(map(repr, choices))}")


def check_not_negative(name: str, value: int | None) -> None:
    if value is not None and value < 0:
        raise ValueError(f"{name} ({value}) must be at least 0")


def bounds(begin: Data | None, end: Data | None, prefix: Data | None) -> tuple[Data | None, ...]:
    if prefix is not None:
        at_most_one(begin=begin, end=end, prefix=prefix)
    return begin, end, prefix


def header_list(headers: Headers) -> list[Any]:
    return list(headers.items() if isinstance(headers, Mapping) else headers)


def id_bytes(value: UUID | bytes | None) -> bytes | None:
    if isinstance(value, UUID):
        return value.bytes
    if value is not None and not (isinstance(value, bytes) and len(value) == ID_BYTES):
        raise ValueError(f"idempotency_id ({value!r}) must be a UUID or {ID_BYTES} bytes")
    return value


def microseconds(name: str, time: Time | None) -> int | None:
    if time is None or isinstance(time, int):
        return time
    if not isinstance(time, datetime):
        raise TypeError(f"{name} ({time!r}) must be a datetime, or an int of microseconds since 1970")
    if time.utcoffset() is None:
        raise ValueError(f"{name} ({time}) needs a time zone")
    return (time - EPOCH) // timedelta(microseconds=1)


def start_position(
    start: Start | None, after: int | None, offset: int | None = None
) -> tuple[bool, int | None]:
    at_most_one(start=start, after=after, offset=offset)
    if start is not None:
        check_choice("start", start, "oldest", "newest")
    check_not_negative("after", after)
    check_not_negative("offset", offset)
    return start == "newest", after


def stream_list(streams: Streams) -> list[Stream | Table]:
    return [streams] if isinstance(streams, Stream | Table) else list(streams)
