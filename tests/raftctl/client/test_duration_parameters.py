"""Duration parameters take seconds or a timedelta."""

import inspect
import re
from datetime import timedelta
from typing import Any

import pytest

import raftctl
from raftctl import Backoff, Client, RaftExecutor, Submission
from raftctl.client.administration import Administration
from raftctl.client.wire import encode_submission
from tests.raftctl.harness.cluster import ThreadedCluster


@pytest.mark.parametrize(
    "cls", [Client, raftctl.AsyncClient, Administration, RaftExecutor, raftctl.Future, raftctl.LocalCluster]
)
def test_duration_parameters_have_no_suffix_and_accept_a_timedelta(cls: type) -> None:
    durations = [
        (name, parameter)
        for name, method in inspect.getmembers(cls, inspect.isfunction)
        if name == "__init__" or not name.startswith("_")
        for parameter in inspect.signature(method).parameters.values()
        if re.search(r"_m?s$|timeout|seconds|deadline|duration|max_age|older_than|time_limit", parameter.name)
    ]
    assert durations
    for name, parameter in durations:
        assert not parameter.name.endswith(("_s", "_ms")), name
        assert re.search("Duration|timedelta", str(parameter)), name


@pytest.mark.parametrize("name", ["run_timeout", "queue_timeout", "delay", "grace"])
def test_submission_durations_are_sent_in_milliseconds(name: str) -> None:
    def encode(duration: Any) -> object:
        return getattr(encode_submission(Submission("noop", **{name: duration})), f"{name}_ms")

    assert encode(1.5) == encode(timedelta(seconds=1.5)) == 1500
    assert encode(1e-9) == 1, "0 would mean unlimited"
    for invalid in (-1, float("inf"), float("nan")):
        with pytest.raises(raftctl.InvalidRequest, match=name):
            encode(invalid)


def test_backoff_accepts_two_durations() -> None:
    assert Submission("noop", backoff=(0.5, timedelta(minutes=1))).backoff == Backoff(500, 60_000)


def test_timedelta_is_accepted_as_timeout(cluster: ThreadedCluster) -> None:
    with Client(cluster.endpoints, timeout=timedelta(seconds=20)) as client:
        task_id = client.submit(Submission("noop")).task_id
        with pytest.raises(raftctl.WaitTimedOut):
            client.result(task_id, timeout=timedelta(milliseconds=1))
