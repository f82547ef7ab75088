"""Comparing enqueued calls by value."""

import copy
import functools
from collections import OrderedDict
from dataclasses import InitVar, dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import IntFlag
from fractions import Fraction
from http import HTTPStatus
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pydantic
import pytest

from raftctl import InvalidArguments
from raftctl.calls.fingerprint import fingerprint


class Mode(IntFlag):
    READ = 1


class Point(NamedTuple):
    x: int


@dataclass
class Order:
    number: int
    secret: InitVar[int] = 0

    def __post_init__(self, secret: int) -> None:
        self._secret = secret

    @functools.cached_property
    def handle(self) -> object:
        return object()

    def ship(self) -> None:
        pass


@dataclass(slots=True)
class Slotted:
    number: int


@dataclass
class Basket(list[int]):
    pass


class Form(pydantic.BaseModel, extra="allow"):
    number: int = 0


class Tagged(str):
    __slots__ = ()


DISTINCT: list[Any] = [
    None, True, 1, 1.0, 1j, "1", b"1", bytearray(b"1"), Decimal(1), Fraction(1), Path("1"), UUID(int=1), range(1),
    10**5000, "\udc80", [], (), {}, set(), frozenset(), [[]], ["a", "b"], ["b", "a"], ["ab"], {1: 2}, {2: 1}, (1,),
    date(2026, 1, 1), time(1), datetime(2026, 1, 1, tzinfo=UTC), datetime(2026, 1, 1, 0, 0, 0, 1, tzinfo=UTC),
    time(1, fold=1), time(1, tzinfo=ZoneInfo("Asia/Tokyo")), time(1, tzinfo=ZoneInfo("Europe/Paris")),
    timedelta(1), timedelta(2), HTTPStatus.OK, HTTPStatus.GONE, 200, Mode(1), Mode(2), Mode(4), Point(1), Point(2),
    Order(1), Order(2), Order(1, secret=1), Order(1).ship, Order(2).ship, Order.ship, Order, Slotted(1), Slotted(2),
    Form(), Form(number=1), Form.model_validate({"a": 1}), Form.model_validate({"a": 2}),
    abs, ("global", "builtins", "abs"), str.upper, bytes.upper,
    functools.partial(pow, 1), functools.partial(pow, 2), functools.partial(pow, exp=2),
]  # fmt: skip


def digest(value: object) -> bytes:
    return fingerprint(repr, (value,), {})


def test_different_values_never_match() -> None:
    assert len(set(map(digest, DISTINCT))) == len(DISTINCT)
    assert len({fingerprint(fn, (), {"x": x}) for fn in (abs, len) for x in (1, 2)}) == 4


def test_order_identity_and_caches_do_not_matter() -> None:
    assert digest(copy.deepcopy(DISTINCT)) == digest(DISTINCT)
    assert digest({"a": 1, "b": {0, 8}}) == digest({"b": {8, 0}, "a": 1})
    assert digest(Form()) == digest(Form(number=0))
    used = Order(1)
    assert used.handle
    assert digest([used, used]) == digest([Order(1), Order(1)])


def test_encoding_is_frozen() -> None:
    """A change would turn repeats from a newer client into conflicts. The digest covers this module's name."""
    assert digest(DISTINCT).hex()[:16] == "9e2e5f4c7a4b1ed0"


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (lambda: 1, "<lambda>"),
        (functools.partial(lambda: 1), "<lambda>"),
        (functools.wraps(digest)(lambda: 1), "function digest"),
        ([1].append, "list.append"),
        ({"key": [object()]}, "builtins.object"),
        (np.zeros(1), "numpy.ndarray"),
        (OrderedDict(), "OrderedDict"),
        (Tagged(), "Tagged"),
        (Basket(), "Basket"),
    ],
)
def test_incomparable_value_is_rejected_by_name(value: object, name: str) -> None:
    with pytest.raises(InvalidArguments, match=name):
        digest(value)


def test_cycle_is_rejected() -> None:
    cycle: list[object] = []
    cycle.append(cycle)
    with pytest.raises(InvalidArguments):
        digest(cycle)
