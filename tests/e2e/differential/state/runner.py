"""A script that runs programs on process pools or on a cluster: ``python -P runner.py pools|cluster``.

It reads a JSON list of programs (seed, sources, steps and environment), and prints a JSON line for each. Each runs in a
fork, which saves importing the SDK again. It imports nothing from the tests, which would count as the program's own
modules.
"""

import json
import multiprocessing
import os
import pickle
import sys
import tempfile
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir
from functools import cache
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from types import ModuleType
from typing import Any

Steps = list[tuple[str, str, str, str]]
Runner = Callable[[dict[str, Any], Steps], Iterator[object]]

FORK = multiprocessing.get_context("fork")


class Worker:
    """A pool of one process, which is forked immediately."""

    def __init__(self, namespace: dict[str, Any]) -> None:
        self._pipe, child_pipe = FORK.Pipe()
        FORK.Process(target=self._serve, args=(child_pipe, namespace), daemon=True).start()

    @staticmethod
    def _serve(pipe: Connection, namespace: dict[str, Any]) -> None:
        while True:
            function, cwd = pipe.recv()
            with chdir(cwd or "."):
                pipe.send(pickle.loads(pickle.dumps(eval(function, namespace)))() if function else None)

    def call(self, function: str, cwd: str = "") -> object:
        self._pipe.send((function, cwd))
        return self._pipe.recv()


def _directory_of(api: str) -> str:
    return api.partition("enqueue ")[2]


def run_on_pools(namespace: dict[str, Any], steps: Steps) -> Iterator[object]:
    """For each call, yield the results of all pools that could have run it, each with the step at which it started.

    One pool starts at the first call, and another whenever the program has touched an object since, or a function
    first uses a touched one. Each runs all later calls that share processes.
    The pool of step -1 has only the state of the top level, as with "spawn".
    """
    # One for each executor, and one for each of at most two groups of other calls.
    spawned = [Worker(namespace) for _ in range(2 + sum(step[0] == "open" for step in steps))]
    groups: dict[str, dict[int, Worker]] = defaultdict(dict)
    initializer, touched_at = "", -1
    stale_readers: set[str] = set()
    for number, (action, code, variable, api) in enumerate(steps):
        if action == "open":
            groups["executor"], initializer = {}, code
        elif action in ("change", "run"):
            exec(code, namespace)
            touched_at = number if variable else touched_at
            stale_readers.update(step[1] for step in steps if step[0] == "call" and step[2] == variable)
        elif action == "call":
            workers = groups[api if api.startswith(("executor", "enqueue")) else "shared"]
            if not workers:
                workers[-1] = spawned.pop()
                workers[-1].call(initializer)
            if max(workers) <= touched_at or code in stale_readers:
                stale_readers.discard(code)
                workers[number] = Worker(namespace)
                workers[number].call(initializer)
            yield [(start, worker.call(code, _directory_of(api))) for start, worker in workers.items()]


def run_on_cluster(namespace: dict[str, Any], steps: Steps) -> Iterator[object]:
    """For each call, yield its result and the program's warnings so far."""
    import raftctl

    @cache
    def get_client(name: str) -> raftctl.Client:
        return stack.enter_context(raftctl.Client())

    def call(api: str, function: Callable[[], object]) -> object:
        if api == "executor":
            return executor.submit(function).result()
        if api == "joblib":
            joblib = import_module("raftctl.joblib").joblib
            return joblib.Parallel(2, backend="raft")([joblib.delayed(function)()])[0]
        if api.startswith("enqueue"):
            client = get_client("client")
            return client.future(
                client.with_options(cwd=_directory_of(api)).enqueue(function).task_id
            ).result()
        return get_client(api).call(function).result()

    executor: Any = None
    with ExitStack() as stack, warnings.catch_warnings(record=True, action="always") as caught:
        for action, code, _, api in steps:
            if action == "open":
                executor = raftctl.RaftExecutor(initializer=eval(code or "None", namespace))
            elif action == "close":
                executor.shutdown()
            elif action == "call":
                yield call(api, eval(code, namespace)), [str(warning.message) for warning in caught]
            else:
                exec(code, namespace)


def run_program(
    runner: Runner, sources: dict[str, str], steps: Steps, environment: dict[str, str], directory: str
) -> None:
    os.environ.update(environment)
    os.chdir(directory)
    sys.path.insert(0, directory)
    for path in map(Path, ("base/data", "a/a.input", "b/b.input")):
        path.parent.mkdir()
        path.touch()
    for name, source in sources.items():
        Path(f"{name}.py").write_text(source)
    module = sys.modules["__main__"] = sys.modules["__mp_main__"] = ModuleType("__main__")
    module.__file__ = os.path.abspath("main.py")
    exec(sources["main"], vars(module))
    print(json.dumps(list(runner(vars(module), steps))))


def main() -> None:
    runner = {"pools": run_on_pools, "cluster": run_on_cluster}[sys.argv[1]]
    if runner is run_on_cluster:
        for name in ("raftctl.client.executor", "raftd.tasks.cloudpickle", "joblib"):  # in every release
            import_module(name)
    for seed, sources, steps, environment in json.load(sys.stdin):
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
            process = FORK.Process(target=run_program, args=(runner, sources, steps, environment, directory))
            process.start()
            process.join()
        if process.exitcode:
            sys.exit(f"the program with the seed {seed} failed")


if __name__ == "__main__":
    main()
