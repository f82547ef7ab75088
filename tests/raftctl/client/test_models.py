"""The SDK's data models."""

from __future__ import annotations

from dataclasses import asdict, replace
from pprint import pformat

from raftctl.client.models import Job, ReadInfo
from raftctl.client.submission import Graph, Submission

JOB = Job("j1", "nap", "sleep", 1, None, 3, 1, 1, 1, 0, 0, 0, 1, 7)


def test_job_equality_ignores_read_info() -> None:
    earlier = replace(JOB, read=ReadInfo(stale=False, applied_index=7, served_by="n1", leader="n1", term=2))
    later = replace(JOB, read=ReadInfo(stale=True, applied_index=9, served_by="n2", leader="n1", term=2))
    assert earlier == later
    assert len({earlier, later}) == 1
    assert earlier != replace(earlier, pending=0, running=2)
    assert earlier != JOB.job_id


def test_models_support_dataclass_functions() -> None:
    submission = Submission("shell", ("true",), retries=1)
    assert replace(submission, retries=3) == Submission("shell", ("true",), retries=3)
    assert asdict(Graph({"a": submission}))["tasks"]["a"]["args"] == ("true",)
    assert "retries=1" in pformat(submission)
