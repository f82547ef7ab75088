"""Duration parameters take seconds or a timedelta, and the names of 0.4.0 still work, with a warning."""

import inspect
import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

import raftctl
from raftctl import Backoff, Client, RaftExecutor, Submission
from raftctl.base.arguments import DEPRECATED_NAMES, Duration, validate_call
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
        if re.search(r"_m?s$|timeout|seconds", parameter.name) or parameter.name in DEPRECATED_NAMES.values()
    ]
    assert durations
    for name, parameter in durations:
        assert not parameter.name.endswith(("_s", "_ms")), name
        assert re.search("Duration|timedelta", str(parameter)), name


@pytest.mark.parametrize("old", [name for name in Submission.__struct_fields__ if name.endswith("_ms")])
def test_submission_durations(old: str) -> None:
    def encode(fields: dict[str, Any]) -> object:
        return getattr(encode_submission(Submission("noop", **fields)), old)

    new = DEPRECATED_NAMES[old]
    assert encode({old: 1500}) == encode({new: 1.5}) == encode({new: timedelta(seconds=1.5)}) == 1500
    assert encode({new: 1e-9}) == 1, "0 would mean unlimited"
    with pytest.raises(TypeError, match=old):
        encode({old: 1, new: 1})
    for invalid in (-1, float("inf"), float("nan")):
        with pytest.raises(raftctl.InvalidRequest, match=new):
            encode({new: invalid})


def test_backoff_accepts_two_durations() -> None:
    assert Submission("noop", backoff=(0.5, timedelta(minutes=1))).backoff == Backoff(500, 60_000)


def test_old_names_keep_their_unit() -> None:
    def method(self: None, *, timeout: Duration, max_age: Duration) -> object:
        return timeout, max_age

    call: Any = validate_call(method)
    with pytest.deprecated_call():
        assert call(None, timeout_s=2, max_age_ms=1500) == (2, 1.5)
    with pytest.raises(TypeError, match="omit timeout_s"):
        call(None, timeout_s=2, timeout=2, max_age=1)


def test_warnings_point_at_the_caller(cluster: ThreadedCluster) -> None:
    calls: list[Callable[[Any], object]] = [
        lambda client: client.admin.settings(timeout_s=20),
        lambda client: list(client.tasks(max_age_ms=None)),
        lambda client: client.with_options(run_timeout_ms=1),
        lambda _: RaftExecutor(cluster=cluster.endpoints, grace_ms=1).shutdown(),
    ]
    with Client(cluster.endpoints) as client:
        for call in calls:
            with pytest.deprecated_call() as caught:
                call(client)
            assert [warning.filename for warning in caught] == [__file__]


def test_a_timedelta_expires(cluster: ThreadedCluster) -> None:
    with Client(cluster.endpoints, timeout=timedelta(seconds=20)) as client:
        task_id = client.submit(Submission("noop")).task_id
        with pytest.raises(raftctl.WaitTimedOut):
            client.result(task_id, timeout=timedelta(milliseconds=1))


@pytest.mark.parametrize("cls", [raftctl.TaskFailed, raftctl.NotLeader, raftctl.CliError, raftctl.UsageError])
def test_try_is_a_deprecated_alias_of_hint(cls: Any) -> None:
    with pytest.deprecated_call() as caught:
        assert cls("failed", try_="retry").hint == cls("failed", hint="retry").try_ == "retry"
    assert [warning.filename for warning in caught] == [__file__] * 2
