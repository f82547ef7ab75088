"""A main program that pickles one call of each form that the SDK sends, and prints the payloads as JSON.

It runs in its own process because definitions in ``__main__`` are pickled differently from those in modules.
"""

import enum
import functools
import inspect
import io
import json
import operator
import pickle
import pickletools
import sys
import tempfile
from types import CodeType, ModuleType
from typing import Any

import numpy as np

from raftctl import Client, TaskState
from raftctl.calls.serialization import map_input, parts, pickling
from raftd import errors
from raftd.base import locations
from raftd.base.digests import digest_of
from raftd.calls import coroutines, execution, type_hints
from raftd.calls.pickling import pickles, reconstructors, shared_tensors, variable_pickles
from raftd.calls.reporting import call_warnings
from raftd.calls.state import main_program
from raftd.calls.wrappers import chunks, dask_values, memmaps
from raftd.calls.wrappers.call_parts import FutureValue
from raftd.tasks import builtin, failure

FACTOR = 3
MISSING = object()

UNSAMPLED_RECONSTRUCTORS = (
    reconstructors.find_sentinel,
    reconstructors.keep_generator,
    reconstructors.load_jax_array,
    shared_tensors.watch_tensor,
    variable_pickles.NotSent,
    main_program.set_max_tasks_per_child,
    type_hints.annotate,
    type_hints.make_alias,
    type_hints.make_parameter,
    type_hints.set_alias_value,
)
"""Functions that pickles may name, but that the samples do not reach on every Python version."""


class Color(enum.Enum):
    RED = 1


class Box:
    size = 2


@functools.cache
def scale(number: int) -> int:
    return number * FACTOR


def compute(number: int) -> object:
    return scale(number), Box.size, Color.RED.name, type(MISSING).__name__


def execute_dask_tasks(tasks: Any) -> object:
    """Stand in for Dask's ``batch_execute_tasks``."""
    return [(key, (function(*inputs.values()), 0), False) for key, (function, inputs) in tasks]


def dask_batch() -> tuple[bytes, dict[str, bytes]]:
    """Return a call that loads one stored value and stores another, and the blob that it reads."""
    pickled = pickle.dumps(pickle.PickleBuffer(b"buffer"), protocol=5, buffer_callback=lambda _: False)
    blob = pickled + b"buffer"
    stored = dask_values.StoredValue(digest_of(blob), (len(pickled), len(b"buffer")))
    tasks = [("loaded", (bytes, {"input": stored})), ("stored", (bytes, {"size": 1_000_000}))]
    payload = pickling.dump_call(dask_values.dask_tasks, (execute_dask_tasks, ["loaded"], tasks), {})
    return payload, {stored.digest: blob}


def reduce_code(code: CodeType) -> tuple[Any, ...]:
    """Pickle source text instead of bytecode, so that every Python version can run the payloads."""
    constants = f"compile({inspect.getsource(code)!r}, 'main.py', 'exec').co_consts"
    return eval, (f"next(c for c in {constants} if getattr(c, 'co_name', '') == {code.co_name!r})", {})


def portable_calls() -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Return payloads that run on any machine, and the blobs that they read."""
    function = parts.pickle_call(abs, (), {})
    arguments = pickle.dumps((-4,)) + locations.encode_item(7)
    named_map = map_input.MapInput()
    for value in (abs, (-5,)):
        named_map.add(pickling.dump_value(value, None))
    map_payload, blobs = named_map.finish()
    dask_payload, dask_blobs = dask_batch()
    whole = pickling.dump_call(abs, (-6,), {})
    describe_error = operator.attrgetter("__class__", "message", "hint")
    return {
        "main program": pickling.dump_call(compute, (7,), {}),
        "local class": pickling.dump_call(getattr, (type("Local", (), {"size": 9}), "size"), {}),
        "future": parts.pickle_call(abs, (FutureValue(0),), {}).with_values([-3]).payload(),
        "single": function.passed_to(chunks.run_single, arguments).payload(),
        "chunk": function.passed_to(chunks.run_chunk, [arguments]).payload(),
        "chunksize": pickling.dump_call(chunks.EachRow(abs, "abs"), (0, [(-1,), (-2,)]), {}),
        "item chunk": pickling.dump_call(chunks.EachItem(abs, "abs"), (0, [(-1,), (-2,)]), {}),
        "failed items": pickling.dump_call(vars, (chunks.ItemsFailed("failed", b"", {0: b""}),), {}),
        "dask": pickling.dump_call(chunks.dask_task, (abs, -9), {}),
        "dask values": dask_payload,
        "named map": map_payload,
        "parts": parts.PickledCall([whole[:9], whole[9:]], {}, len(whole)).payload(),
        "joblib": pickling.dump_call(memmaps.joblib_batch, (functools.partial(abs, -8), False), {}),
        "joblib item": pickling.dump_call(coroutines.invoke, (abs, -8), {}),
        "error": pickling.dump_call(describe_error, (errors.TaskFailed("failed", "retry"),), {}),
        "SDK class": pickling.dump_call(TaskState, ("failed",), {}),
        "remote error": pickling.dump_call(vars, (builtin.RemoteError("Name", "text"),), {}),
    }, blobs | dask_blobs


def other_pickles() -> list[bytes]:
    """Return pickles that depend on a local file, a library version or an interpreter's state."""
    payloads = [
        pickling.dump_call(len, ([compute, Box, Client],), {}),
        pickles.dump_result(failure.InputError("text")),
    ]
    with tempfile.NamedTemporaryFile() as file:
        array = np.memmap(file.name, mode="w+", shape=1)
        array.flags.writeable = False
        for is_local in (True, False):
            with memmaps.in_calls(is_local=is_local):
                payloads.append(pickling.dump_call(len, (array,), {}))
    return payloads


class NameRecorder(pickle.Unpickler):
    """Records the globals, argument counts and attributes that a pickle uses, without running any of its code."""

    def __init__(self, data: bytes, names: dict[str, set[str]]) -> None:
        super().__init__(io.BytesIO(data))
        self.names = names

    def find_class(self, module: str, name: str, /) -> type:
        if module == "raftd.tasks.cloudpickle":  # a 1.x name; its names belong to the installed cloudpickle
            self.names[f"{module}:"] = set()
            facts = set[str]()
        else:
            facts = self.names.setdefault(f"{module}:{name}", set())

        class Stub(dict[object, object]):
            def __init__(self, *args: object) -> None:
                facts.add(f"{len(args)} arguments")

            def __call__(self, *args: object) -> object:
                return self

            def __setstate__(self, state: Any) -> None:
                facts.update(state if isinstance(state, dict) else [f"{len(state)} fields"])

        return Stub


def record_names(data: bytes, names: dict[str, set[str]]) -> None:
    NameRecorder(data, names).load()
    for _, value, _ in pickletools.genops(data):
        if isinstance(value, bytes) and value.startswith(pickle.PROTO) and value.endswith(pickle.STOP):
            record_names(value, names)


def main() -> None:
    sys.modules[
        __name__
    ].__file__ = "main.py"  # a function's pickle has it, and must not depend on the checkout
    with pickles.using({CodeType: reduce_code}):
        calls, blobs = portable_calls()
    names: dict[str, set[str]] = {}
    for data in (*calls.values(), *other_pickles(), pickle.dumps(UNSAMPLED_RECONSTRUCTORS)):
        record_names(data, names)

    call_warnings.warn_once("compatibility", "a warning from the task")
    call_warnings.IMPORTS.watch(lambda _: ({"late": ("late", "1.0")}, "n1", False))
    sys.modules["late"] = ModuleType("late")

    report = {
        "calls": {name: data.hex() for name, data in calls.items()},
        "blobs": [data.hex() for data in blobs.values()],
        "failure": execution.describe_exception(errors.TaskFailed("failed", "retry")).hex(),
        "names": {name: sorted(facts) for name, facts in names.items() if name.startswith("raft")},
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main()
