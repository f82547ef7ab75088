"""The SDK's data models."""

from __future__ import annotations

from dataclasses import asdict, replace
from pprint import pformat

import pytest

from raftctl.client.models import Job, ReadInfo
from raftctl.client.submission import Graph, Submission

JOB = Job(
    job_id="j1",
    name="nap",
    kind="sleep",
    submitted_at_ms=1,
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


def test_job_equality_ignores_read_info() -> None:
    earlier = replace(JOB, read=ReadInfo(stale=False, applied_index=7, served_by="n1", leader="n1", term=2))
    later = replace(JOB, read=ReadInfo(stale=True, applied_index=9, served_by="n2", leader="n1", term=2))
    assert earlier == later
    assert len({earlier, later}) == 1


def test_job_differs_from_changed_job_and_from_its_id() -> None:
    assert replace(JOB, pending=0, running=2) != JOB
    assert JOB.job_id != JOB


def test_models_support_dataclass_functions() -> None:
    submission = Submission("shell", ("true",), retries=1)
    assert replace(submission, retries=3) == Submission("shell", ("true",), retries=3)
    assert asdict(Graph({"a": submission}))["tasks"]["a"]["args"] == ("true",)
    assert "retries=1" in pformat(submission)


def test_submission_options_are_keyword_only() -> None:
    with pytest.raises(TypeError):
        Submission("noop", (), "name")  # type: ignore[call-arg]  # wrong on purpose
