"""A main program that prints, as JSON, the request digest of an enqueued call with each kind of argument.

The digests cover this file's name and those of its definitions. Add samples, but never change or rename one.
"""

import json
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from functools import partial
from pathlib import PosixPath, PurePosixPath
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic

from raftctl.calls.fingerprint import fingerprint
from raftd.scheduler.rules.request_ids import fingerprint_digest


class Color(Enum):
    RED = 1


class Mode(Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int


@dataclass
class Order:
    number: int

    def ship(self) -> None:
        pass


class Form(pydantic.BaseModel, extra="allow"):
    number: int = 0


SAMPLES: dict[str, object] = {
    "constants": (None, True),
    "numbers": (-17, 0.1, 1j, Decimal("1.50"), Fraction(1, 3), range(1, 9, 2)),
    "strings": ("\u00e9\udc80", b"\xff", bytearray(b"\xff")),
    "containers": ([2, 1], {"b": 1, "a": 2}, {"b", "a"}, frozenset((2, 1))),
    "paths": (PosixPath("/a b"), PurePosixPath("c")),
    "uuid": UUID(int=17),
    "dates": (date(2026, 1, 2), timedelta(days=1, microseconds=2), time(1, 2, fold=1)),
    "fixed offset": datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=UTC),
    "zone": datetime(2026, 1, 2, tzinfo=ZoneInfo("Asia/Tokyo")),
    "enums": (Color.RED, Mode.READ | Mode.WRITE),
    "named tuple": Point(1),
    "dataclass": Order(1),
    "pydantic": Form.model_validate({"extra": 1}),
    "functions": (json.dumps, str.upper, Order.ship),
    "method": Order(1).ship,
    "partial": partial(pow, 2, mod=3),
}


def digest(value: object) -> str:
    return fingerprint_digest(fingerprint(print, (value,), {"end": ""})).hex()


if __name__ == "__main__":
    print(json.dumps({name: digest(value) for name, value in SAMPLES.items()}))
