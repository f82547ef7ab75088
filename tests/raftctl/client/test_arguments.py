"""The public SDK accepts idiomatic Python arguments, or explains what it expects."""

import inspect
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, assert_type

import pytest

import raftctl
from raftctl import Client, Condition, Dependency, Graph, RaftExecutor, Submission
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.arrays import ArrayRange
from tests.raftctl.harness.cluster import ThreadedCluster


def test_misspelled_export_is_rejected() -> None:
    with pytest.raises(AttributeError):
        _ = raftctl.Clinet  # type: ignore[attr-defined]  # mypy reports this comment if it accepts the name


def test_errors_and_values_do_not_load_grpc() -> None:
    program = "import sys; from raftctl import RaftdError, Submission, Task; assert 'grpc' not in sys.modules"
    subprocess.check_call([sys.executable, "-c", program])


def test_a_submission_takes_plain_values() -> None:
    made = Submission("shell", ["cat", Path("a")], array=range(3), after=["t1", "j2:any"], outputs="a.png")
    assert assert_type(made.array, ArrayRange | None) == ArrayRange(0, 2)
    assert (made.args, made.outputs) == (("cat", "a"), ("a.png",))
    assert made.after == (Dependency("t1"), Dependency("j2", Condition.ANY))
    assert Submission("shell", (Path("a"),)).args == ("a",)
    assert Submission("noop", array=range(1, 6, 2)).array == ArrayRange.of([1, 3, 5])


def test_a_text_is_never_split_into_letters() -> None:
    with pytest.raises(TypeError, match=re.escape('["sh", "-c", "echo hi"]')):
        Submission("shell", "echo hi")
    for values in ("a.png", {"lr": "0.1"}):
        with pytest.raises(TypeError, match=r"letters|not a string"):
            ArrayRange.each(values)


def test_methods_take_one_item_for_a_list_and_a_word_for_a_state(cluster: ThreadedCluster) -> None:
    with Client(cluster.endpoints) as client:
        client.submit(Submission("noop", array=range(3)))
        client.submit(Graph({"a": Submission("noop", after="t1")}))
        assert client.task("t4").waiting_for == (Dependency("t1"),)
        cluster.end("t2", pb.TASK_STATE_FAILED)
        for found in (client.wait("t2"), client.tasks(states="failed"), client.tasks(ids="t2")):
            assert [task.task_id for task in found] == ["t2"]
        with pytest.raises(ValueError, match=r"'faild' is not a TaskState; try: .*failed"):
            list(client.tasks(states="faild"))
        untyped: Any = client
        assert [one.id for one in untyped.cancel(["t3", "t4"])] == ["t3", "t4"]
        assert client.purge(older_than=1000, states="failed").count == 0


# --- wrong arguments, generated from the signatures -------------------------------------------------------------------

RIGHT: dict[str, object] = {
    r"Mapping.*Submission": {"a": Submission("noop")}, "^bytes": b"",
    "Callable": abs, "Mapping": {}, "Iterable|Sequence|tuple": (), "Submission": Submission("noop"), "str": "t1",
    "Selector": "t1", "int": 1, "bool": True,
}  # fmt: skip
"""Values for required arguments, chosen by the first pattern that matches the annotation."""

WRONG: list[tuple[object, str]] = [
    (object(), "Any"),
    ([object()], "Any"),
    ({object(): object()}, "Any"),
    (None, "Any|None"),
    (1.5, "Any|Duration|float"),
    (7, "Any|Duration|float|int|bool"),
    ("x", "Any|str|Selector|Condition|Dependency"),
]
"""Sample values, each with the annotations for which it may be valid."""


def invalid_calls(
    function: Callable[..., Any], right: dict[str, object]
) -> Iterator[tuple[str, inspect.BoundArguments]]:
    """Yield argument sets with one invalid argument, together with its name."""
    signature = inspect.signature(function)
    parameters = [one for one in signature.parameters.values() if one.kind is not one.VAR_KEYWORD]
    required = {
        one.name: next(value for pattern, value in right.items() if re.search(pattern, str(one.annotation)))
        for one in parameters
        if one.default is one.empty and one.kind is not one.VAR_POSITIONAL
    }
    for one in parameters:
        # Task options also parse strings and numbers, which test_option_schema.py covers.
        is_task_option = function in (Submission, Graph) and one.name != "tasks"
        for value, fits in WRONG[:4] if is_task_option else WRONG:
            if not re.search(rf"\b({fits}|P.args)\b", str(one.annotation).replace("Future[Any]", "Future")):
                bound = signature.bind_partial()
                bound.arguments |= {
                    **required,
                    one.name: (value,) if one.kind is one.VAR_POSITIONAL else value,
                }
                yield one.name, bound


def test_each_wrong_type_is_refused_with_the_name_of_the_argument(
    cluster: ThreadedCluster, joined: str
) -> None:
    functions: list[Any] = [Client, raftctl.AsyncClient, RaftExecutor, raftctl.LocalCluster]
    functions += [Submission, Dependency, Graph]
    own_words = "submit requires|not callable"
    problems = []
    cluster.submit()
    with Client() as client, RaftExecutor() as executor:
        right = RIGHT | {"Task": client.task("t1")}
        for owner in (client, client.admin, client.blobs, executor):
            functions += [one for name, one in inspect.getmembers(owner, inspect.ismethod) if name[0] != "_"]
        calls = [(one, *wrong) for one in functions for wrong in invalid_calls(one, right)]
        for name, bound in invalid_calls(Submission, right):
            option = inspect.signature(client.with_options).bind(**{name: bound.arguments[name]})
            calls.append((client.with_options, name, option))
        for function, name, bound in calls:
            try:
                outcome = function(*bound.args, **bound.kwargs)
            except Exception as error:
                outcome = error
            is_right = isinstance(outcome, TypeError) and bool(
                re.search(rf"\b{name}\b|{own_words}", str(outcome))
            )
            if function.__name__ in (
                "map",
                "shutdown",
            ):  # they check as little as those of the standard library
                is_right = not isinstance(outcome, AttributeError)
            if not is_right:
                problems.append(f"{function.__qualname__}({bound.arguments}): {outcome!r}")
    assert not problems, "\n".join(problems)
