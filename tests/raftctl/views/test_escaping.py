"""Every view resists terminal escape injection and forged output lines."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum
from io import StringIO
from typing import Any

import pytest
from msgspec import Struct
from msgspec.structs import replace
from rich.console import RenderableType

from raftctl.client import models as m
from raftctl.client import nodes as n
from raftctl.client.models import Explanation, NodeVerdict
from raftctl.views import raft, status, tasks
from raftctl.views.style import SafeConsole
from tests.raftctl.views.samples import NOW, make_attempt, make_node_info, make_task, make_view
from tests.support.terminal import is_control

# Terminal sequences, a line break, a bidi override, a lone surrogate and Rich markup.
HOSTILE = "\x1b[2J\x1b]0;title\x07\x9b31m\r\n\t\u202e\udce9[red][link=file:///]:smile:"


def taint(value: Any) -> Any:
    """Append hostile text to every string in the value, except state names such as ``up``."""
    if isinstance(value, Enum):
        return value
    if isinstance(value, str):
        return value if value in {"up", "voter", "ready", "lost"} else value + HOSTILE
    if isinstance(value, tuple):
        return tuple(map(taint, value))
    if isinstance(value, Mapping):
        return {taint(key): taint(item) for key, item in value.items()}
    if isinstance(value, Struct):
        return replace(value, **{name: taint(getattr(value, name)) for name in value.__struct_fields__})
    return value


TASK = replace(
    make_task(1, m.TaskState.FAILED, make_attempt(reason="boom"), reason="boom"),
    name="nap",
    env_names=("A",),
    require={"gpu": "yes"},
    result=m.TaskResult(b"text " + HOSTILE.encode("utf-8", "surrogateescape"), blob=None),
)
EVENT = m.Event(index=7, time_ms=NOW, type="failed", task=TASK, node="n1", message="boom")
JOB = m.Job(
    job_id="j1",
    name="nap",
    kind="sleep",
    submitted_at_ms=NOW,
    finished_at_ms=None,
    total=3,
    pending=1,
    running=1,
    succeeded=1,
    failed=0,
    cancelled=0,
    max_failures=0,
    _first_task_id=1,
)
READ = m.ReadInfo(stale=True, applied_index=7, served_by="n1", leader="n1", term=2)
MEMBERS = n.Membership((n.Member("n1", "aa", "127.0.0.1:4001", voter=True),), removed_stores=("bb",))
EXPLANATION = Explanation(
    TASK,
    "t1 waits",
    ("a slot", "2 tasks before it in the queue"),
    ahead_count=2,
    nodes=(NodeVerdict("n1", fits=True, available=False, reasons=("busy",)),),
    read=READ,
)

VIEWS: dict[str, Callable[[], RenderableType]] = {
    "status": lambda: status.render_status(taint(make_view(stale=True)), taint("default"), NOW),
    "task": lambda: tasks.render_task(taint(TASK), NOW),
    "task line": lambda: tasks.render_rows([taint(TASK)], NOW, width=200)[0],
    "jobs": lambda: tasks.render_jobs([taint(JOB)], NOW),
    "job": lambda: tasks.render_job(taint(JOB), NOW),
    "explain": lambda: tasks.render_explanation(taint(EXPLANATION)),
    "raft": lambda: raft.render_status(
        {"n1": taint(make_node_info("n1", "leader"))}, [taint("n2")], "default", wide=True
    ),
    "members": lambda: raft.render_members(taint(MEMBERS)),
    "event": lambda: status.render_event(taint(EVENT)),
}


@pytest.mark.parametrize("width", [80, 2_000])
@pytest.mark.parametrize("name", VIEWS)
def test_view_escapes_control_characters(name: str, width: int) -> None:
    out = StringIO()
    SafeConsole(file=out, width=width, color_system=None).print(VIEWS[name]())
    text = out.getvalue()
    assert not [character for character in text.replace("\n", "") if is_control(character)]
    assert text.count("\n") < 64

    if width > 80:  # a narrow terminal may truncate or wrap the text
        assert r"\x1b[2J\x1b]0;title\x07\x9b31m\r\n\t\u202e" in text
        assert "[red]" in text, "markup must not be interpreted"
        # If the line break in HOSTILE took effect, the text after it would start a line.
        forged_lines = [line for line in text.splitlines() if line.lstrip().startswith((r"\t", "[red]"))]
        assert not forged_lines
