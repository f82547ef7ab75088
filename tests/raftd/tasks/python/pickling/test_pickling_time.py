"""A variable that is slow to pickle for call after call causes one warning. The tests use a fake CPU clock."""

from __future__ import annotations

import sys
import time
import uuid
from types import ModuleType
from typing import Any

import pytest

from raftctl.client.serialization.pickling import dump_call


class SlowValue:
    """Pickling it advances its clock by `cost_s`."""

    now_s = cost_s = 0.0

    def __reduce__(self) -> tuple[Any, ...]:
        self.now_s += self.cost_s
        return dict, ()


@pytest.mark.parametrize(
    ("costs_s", "warning_count"),
    [([0.01] * 120, 1), ([0.01] * 10, 0), ([5.0] + [0.0] * 30, 0)],
    ids=["many slow calls", "few slow calls", "one pause"],
)
def test_warning_names_the_slow_global(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    costs_s: list[float],
    warning_count: int,
) -> None:
    main, value = ModuleType("__main__"), SlowValue()
    name = f"TABLE_{uuid.uuid4().hex}"  # each name warns once per process
    vars(main).update({name: value, "SMALL": [1]})
    monkeypatch.setitem(sys.modules, "__main__", main)
    monkeypatch.setattr(time, "thread_time", lambda: value.now_s)
    function = eval(f"lambda: (SMALL, {name})", vars(main))

    for cost_s in costs_s:
        value.cost_s = cost_s
        dump_call(function, (), {})

    assert sum(name in message for message in caplog.messages) == warning_count
    assert "SMALL" not in caplog.text
