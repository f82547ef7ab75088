"""Failed tasks are grouped by similar reasons."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftctl.client.models import TaskState
from raftctl.views import failure_groups
from tests.raftctl.views.samples import task
from tests.support.reasons import exit_status_reason


def summarize_groups(*texts: str) -> list[tuple[int, str]]:
    """Return the size and the text of each group."""
    failed = [task(number, TaskState.FAILED, reason=text) for number, text in enumerate(texts, start=1)]
    return [(len(one.tasks), one.reason) for one in failure_groups.group_failures(failed)]


def test_the_largest_group_is_first_and_has_its_tasks() -> None:
    failed = [
        task(
            number, TaskState.FAILED, reason="KeyError: 'b'" if number == 2 else "ValueError: negative price"
        )
        for number in (1, 2, 3)
    ]
    first, second = failure_groups.group_failures(failed)
    assert (first.reason, [one.task_id for one in first.tasks]) == (
        "ValueError: negative price",
        ["t1", "t3"],
    )
    assert (second.reason, [one.task_id for one in second.tasks]) == ("KeyError: 'b'", ["t2"])


@pytest.mark.parametrize(
    ("first", "second", "shown"),
    [
        (
            "ValueError: price -3.5 in row 12",
            "ValueError: price -7 in row 12",
            "ValueError: price … in row 12",
        ),
        ("no file '/data/a b.png'", "no file '/tmp/a b.png'", "no file '… b.png'"),
        ("cat: a.txt: No such file", "cat: b.parquet: No such file", "cat: …: No such file"),
        ("KeyError: 'user-17'", "KeyError: 'user-18'", "KeyError: '…'"),
        ("at 0x7f3a, node n3", "at 0x7f3b, node n4", "at …, node …"),
    ],
)
def test_reasons_that_differ_only_in_data_are_one_group(first: str, second: str, shown: str) -> None:
    assert summarize_groups(first, second) == [(2, shown)]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("KeyError: 'name'", "KeyError: 'price'"),
        ("zlib.error: bad data", "struct.error: bad data"),
        ("requests.exceptions.Timeout: slow", "requests.exceptions.SSLError: slow"),
        ("killed by signal 9 (SIGKILL)", "killed by signal 11 (SIGSEGV)"),
    ],
)
def test_other_reasons_stay_apart(first: str, second: str) -> None:
    assert summarize_groups(first, second) == [(1, first), (1, second)]


def test_only_the_first_line_of_a_reason_counts() -> None:
    assert summarize_groups("ValidationError: 1 error\nprice", "ValidationError: 1 error\nname") == [
        (2, "ValidationError: 1 error")
    ]


def test_exit_statuses_are_separate_groups_and_status_one_is_omitted() -> None:
    reasons = [exit_status_reason(status, f"boom at {row}") for row, status in enumerate((1, 1, 2, 3))]
    failed = [
        replace(
            task(1, TaskState.FAILED),
            reason=reason.text,
            reason_code=reason.code,
            reason_fields=dict(reason.fields),
        )
        for reason in reasons
    ]
    shown = [group.reason for group in failure_groups.group_failures(failed)]
    assert shown == ["boom at …", "exit status 2: boom at 2", "exit status 3: boom at 3"]
