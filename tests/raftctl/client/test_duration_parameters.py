"""Duration parameters take seconds or a timedelta."""

import inspect
import re
from datetime import timedelta
from typing import Any

import pytest

import raftctl
from raftctl import Backoff, Client, RaftExecutor, Submission
from raftctl.api.administration import Administration
from raftctl.client.wire import encode_submission
from tests.raftctl.harness.cluster import ThreadedCluster


@pytest.mark.parametrize(
    "cls", [Client, raftctl.AsyncClient, Administration, RaftExecutor, raftctl.Future, raftctl.LocalCluster]
)
def test_duration_parameters_have_no_suffix_and_accept_a_timedelta(cls: type) -> None:
    duration_name = re.compile(r"_m?s$|timeout|seconds|deadline|duration|max_age|older_than|time_limit")
    durations: list[tuple[str, inspect.Parameter]] = []
    for name, method in inspect.getmembers(cls, inspect.isfunction):
        if name == "__init__" or not name.startswith("_"):
            parameters = inspect.signature(method).parameters.values()
            durations += [
                (name, parameter) for parameter in parameters if duration_name.search(parameter.name)
            ]

    assert durations
    for name, parameter in durations:
        assert not parameter.name.endswith(("_s", "_ms")), name
        assert re.search("Duration|timedelta", str(parameter)), name


@pytest.mark.parametrize("name", ["run_timeout", "queue_timeout", "delay", "grace"])
def test_submission_durations_are_sent_in_milliseconds(name: str) -> None:
    def encode(duration: Any) -> object:
        message = encode_submission(Submission("noop", **{name: duration}))
        return getattr(message, f"{name}_ms")

    assert encode(1.5) == encode(timedelta(seconds=1.5)) == 1500
    assert encode(1e-9) == 1  # 0 would mean unlimited
    for invalid in (-1, float("inf"), float("nan")):
        with pytest.raises(raftctl.InvalidRequest, match=name):
            encode(invalid)


def test_backoff_accepts_two_durations() -> None:
    assert Submission("noop", backoff=(0.5, timedelta(minutes=1))).backoff == Backoff(
        first_ms=500, max_ms=60_000
    )


def test_timedelta_is_accepted_as_timeout(cluster: ThreadedCluster) -> None:
    with Client(cluster.endpoints, timeout=timedelta(seconds=20)) as client:
        task_id = client.submit(Submission("noop")).task_id
        with pytest.raises(raftctl.WaitTimedOut):
            client.result(task_id, timeout=timedelta(milliseconds=1))


def test_string_timeout_names_the_right_form(cluster: ThreadedCluster) -> None:
    timeout: Any = "5m"
    with pytest.raises(TypeError, match="try: seconds"):
        Client(cluster.endpoints, timeout=timeout)
    with RaftExecutor(cluster=cluster.endpoints) as executor, pytest.raises(TypeError, match="try: seconds"):
        executor.map(abs, [], timeout=timeout)
