"""Real workloads, written as a user would write them. Runs one round for one system::

    python -m scripts.lib.bench.workloads SYSTEM SCALE WORKLOAD...

Each workload first runs at a small scale, on different data, to warm up. The results are printed as one line of JSON.
Like `rounds`, this module runs in each system's environment and against old releases, so it imports libraries lazily.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import pty
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from scripts.lib.bench import functions, processes, sized_workloads
from scripts.lib.bench.functions import MB, new_array, square
from scripts.lib.bench.processes import Meter
from scripts.lib.bench.report import BEFORE, OURS
from scripts.lib.bench.systems import SYSTEMS, WORKERS, run_raftctl

WARM_UP_SCALE = 0.02
SLOW_FSYNC = Path(__file__).parents[3] / "tests/e2e/slow_fsync"


@dataclass(frozen=True, slots=True)
class Trial:
    """One run of a workload on one system.

    Attributes:
        name: the system's name.
        system: its running adapter, or None for plain Mitsuba.
        scale: workload size multiplier.
        meter: the context manager that the workload wraps around its timed part.
    """

    name: str
    system: Any
    scale: float
    meter: Meter

    def scaled(self, count: int) -> int:
        """Scale a count, rounding up."""
        return math.ceil(count * self.scale)


def _verify(result: object, expected: object) -> None:
    if result != expected:
        raise RuntimeError(f"the result is {result!r:.100}, not {expected!r:.100}")


# --- scikit-learn and Dask -------------------------------------------------------------------------------------------


def _search_trees(trial: Trial) -> list[float]:
    from sklearn import datasets, tree

    grid = {"min_samples_split": range(2, 2 + trial.scaled(100))}
    return _search(
        trial, tree.DecisionTreeClassifier(random_state=0), grid, *datasets.load_iris(return_X_y=True)
    )


def _search_svc(trial: Trial) -> list[float]:
    from sklearn import datasets, svm

    grid = {"C": [0.1, 1, 10][: trial.scaled(3)], "gamma": [1e-4, 3e-4, 1e-3][: trial.scaled(3)]}
    samples, labels = datasets.load_digits(return_X_y=True)
    count = max(100, trial.scaled(len(labels)))
    return _search(trial, svm.SVC(), grid, samples[:count], labels[:count])


def _search_logistic(trial: Trial) -> list[float]:
    from sklearn import datasets, linear_model

    data = datasets.make_classification(trial.scaled(50_000), 100, random_state=0)
    return _search(trial, linear_model.LogisticRegression(), {"C": [0.1, 1, 10]}, *data)


def _search(trial: Trial, estimator: Any, grid: dict[str, Any], samples: Any, labels: Any) -> list[float]:
    """Run a five-fold grid search on all workers and return the scores."""
    import joblib  # type: ignore[import-untyped]  # joblib has no type stubs
    from sklearn.model_selection import GridSearchCV

    import raftctl.joblib  # noqa: F401  # registers the backend

    def call_all(function: Callable[[Any], Any], values: list[Any]) -> list[Any]:
        call = joblib.delayed(functions.call_with_imports)
        modules = [GridSearchCV.__module__, type(estimator).__module__]
        return list(joblib.Parallel(batch_size=1)(call(modules, function, value) for value in values))

    backend, n_jobs = {OURS: ("raft", -1), "dask": ("dask", -1), "joblib": ("loky", WORKERS)}[trial.name]
    search = GridSearchCV(estimator, grid, refit=False, error_score="raise")
    with joblib.parallel_config(backend, n_jobs=n_jobs):
        sized_workloads.warm_up(call_all)
        with trial.meter:
            search.fit(samples, labels)
    return list(search.cv_results_["mean_test_score"])


def _compute(trial: Trial, array: Any, **options: int) -> Any:
    """Time the computation of a Dask array and return its value."""
    system = trial.system
    sized_workloads.warm_up(
        lambda function, values: system.call_each(
            partial(functions.call_with_imports, ["dask.array"], function), values
        )
    )
    with trial.meter:
        return (
            array.compute() if trial.name == "dask" else array.compute(scheduler=system.executor, **options)
        )


def _sum_dask_array(trial: Trial, **options: int) -> None:
    import dask.array

    chunk_length = 10_000
    length = trial.scaled(400) * chunk_length
    total = dask.array.arange(length, chunks=chunk_length).sum()
    _verify(_compute(trial, total, **options), length * (length - 1) // 2)


def _add_transpose(trial: Trial) -> list[float]:
    import dask.array

    side = 4 * trial.scaled(1000)
    array = dask.array.random.default_rng(1).random((side, side), chunks=side // 4)
    return [float(_compute(trial, (array + array.T).mean())) / 2]


def _sort_columns(trial: Trial) -> list[float]:
    """Rechunk 16 row blocks into 16 column blocks, and return the mean of the columns' lower quartiles."""
    import dask.array
    import numpy as np

    width = trial.scaled(250)
    side = 16 * width
    rows = dask.array.random.default_rng(2).random((side, side), chunks=(width, side))
    columns = rows.rechunk((side, width), method="tasks").map_blocks(np.sort, axis=0, dtype=float)
    return [float(_compute(trial, columns[side // 4].mean()))]


# --- calls -----------------------------------------------------------------------------------------------------------


def _submit_short_calls(trial: Trial, max_workers: int | None) -> None:
    import raftctl

    numbers = range(trial.scaled(400))
    with raftctl.RaftExecutor(max_workers) as executor:
        sized_workloads.warm_up(lambda function, values: list(executor.map(function, values, chunksize=1)))
        with trial.meter:
            futures = [executor.submit(square, number) for number in numbers]
            results = [future.result() for future in futures]
    _verify(results, list(map(square, numbers)))


def _call_sequentially(trial: Trial) -> None:
    numbers = range(trial.scaled(100))
    sized_workloads.warm_up(trial.system.call_each)
    with trial.meter:
        results = [trial.system.call_each(square, [number])[0] for number in numbers]
    _verify(results, list(map(square, numbers)))


def _share_array(trial: Trial, function: Callable[[Any], int]) -> None:
    array = new_array(20 * MB)
    count = trial.scaled(200)
    expected = function(array.copy())
    if trial.name == "dask" and function is functions.overwrite:
        function = functions.overwrite_copy  # Dask calls share their arguments and must not modify them
    sized_workloads.warm_up(trial.system.call_each)
    with trial.meter:
        results = trial.system.call_each(function, [trial.system.share(array)] * count)
    _verify(results, [expected] * count)


def _exchange_values(trial: Trial) -> None:
    arrays = [new_array(MB) for _ in range(trial.scaled(50))]
    sized_workloads.warm_up(trial.system.call_each)
    with trial.meter:
        results = trial.system.call_each(functions.invert, arrays)
    for result, array in zip(results, arrays, strict=True):
        _verify(result.tobytes(), (~array).tobytes())


# --- commands --------------------------------------------------------------------------------------------------------


def _show_status(trial: Trial) -> None:
    with trial.meter:
        output = run_raftctl("status")
    _verify(f"n{WORKERS}".encode() in output, True)


def _start_cluster(trial: Trial) -> None:
    count = trial.scaled(5)
    with trial.meter:
        run_raftctl("cluster", "up", "-n", str(count))
    _verify(len(json.loads(run_raftctl("node", "list", "-o", "json"))), count)
    run_raftctl("cluster", "down", "--purge")


def _render(trial: Trial, samples: int) -> list[float]:
    """Render the built-in scene and return the mean brightness of each pixel row."""
    image = Path("image.png")
    count = str(trial.scaled(samples))
    with trial.meter:
        if trial.name == OURS:
            _run_in_terminal("raftctl", "render", "--samples", count, "-o", str(image))
        else:
            _run_in_terminal("scripts.lib.bench.plain_render", str(sized_workloads.CORES), count, str(image))

    import mitsuba
    import numpy as np

    pixels = np.array(mitsuba.Bitmap(str(image)))
    image.unlink()
    return list(pixels.mean(axis=(1, 2)) / 255)


def _run_in_terminal(module: str, *arguments: str) -> None:
    """Run a module in a 120x40 colour terminal, so that it draws everything a user would see."""
    controller, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (40, 120))
    environment = {
        key: value for key, value in os.environ.items() if key not in {"NO_COLOR", "COLUMNS", "LINES"}
    }
    environment |= {"TERM": "xterm-256color", "COLORTERM": "truecolor", "LC_ALL": "C.UTF-8"}
    argv = (sys.executable, "-m", module, *arguments)
    tail = b""
    with subprocess.Popen(argv, stdin=terminal, stdout=terminal, stderr=terminal, env=environment) as process:
        os.close(terminal)
        with open(controller, "rb", buffering=0) as output:
            with suppress(OSError):  # Linux reports a closed terminal as EIO
                while data := output.read(2**16):
                    tail = (tail + data)[-2000:]
            if process.wait():
                raise RuntimeError(f"{module} failed: {tail.decode(errors='replace')}")


@dataclass(frozen=True, slots=True)
class Workload:
    """A row of the report.

    Attributes:
        run: verifies its own results, or returns values between 0 and 1 on which all systems must agree.
        peers: the systems to compare this checkout with.
        group: workloads of one group share a running system, because starting one for each would double the run time.
    """

    title: str
    run: Callable[[Trial], list[float] | None]
    peers: tuple[str, ...]
    group: str


_JOBLIB = (BEFORE, "joblib", "dask")
_DASK = (BEFORE, "dask")
WORKLOADS = {
    "trees": Workload("`GridSearchCV`: 500 decision trees on iris", _search_trees, _JOBLIB, "joblib"),
    "svc": Workload("`GridSearchCV`: 45 SVC fits on digits", _search_svc, _JOBLIB, "joblib"),
    "logistic": Workload(
        "`GridSearchCV`: 15 logistic regressions on 40 MB", _search_logistic, _JOBLIB, "joblib"
    ),
    "dask-sum": Workload("Dask `x.sum()`, 400 chunks of 80 kB", _sum_dask_array, (*_DASK, "pool"), "calls"),
    "dask-batched": Workload(
        "Dask `x.sum()` with `chunksize=16`",
        partial(_sum_dask_array, chunksize=16),
        (BEFORE, "pool"),
        "calls",
    ),
    "dask-transpose": Workload("Dask `(x + x.T).mean()`, 128 MB", _add_transpose, _DASK, "graphs"),
    "dask-sort": Workload("Dask `rechunk` and sort, 128 MB", _sort_columns, _DASK, "graphs"),
    "short-calls": Workload(
        "400 short calls", partial(_submit_short_calls, max_workers=None), (BEFORE,), "calls"
    ),
    "max-workers": Workload(
        "400 short calls with `max_workers=3`",
        partial(_submit_short_calls, max_workers=3),
        (BEFORE,),
        "calls",
    ),
    "sequential": Workload("100 calls, one at a time", _call_sequentially, (*_DASK, "ray"), "calls"),
    "slow-fsync": Workload(
        "100 calls, one at a time, 5 ms fsync", _call_sequentially, (BEFORE,), "slow disk"
    ),
    "values": Workload("50 calls with 1 MB in and out", _exchange_values, (BEFORE, "pool"), "calls"),
    "shared-touch": Workload(
        "200 calls take the length of a 20 MB array",
        partial(_share_array, function=functions.get_length),
        _DASK,
        "calls",
    ),
    "shared-read": Workload(
        "200 calls read all of a 20 MB array",
        partial(_share_array, function=functions.checksum),
        _DASK,
        "calls",
    ),
    "shared-write": Workload(
        "200 calls overwrite a 20 MB array",
        partial(_share_array, function=functions.overwrite),
        _DASK,
        "calls",
    ),
    "up": Workload("`raftctl cluster up -n 5`", _start_cluster, (BEFORE,), "no cluster"),
    "status": Workload("`raftctl status`", _show_status, (BEFORE,), "commands"),
    "render-short": Workload(
        "`raftctl render`, 32 samples", partial(_render, samples=32), (BEFORE, "mitsuba"), "commands"
    ),
    "render-long": Workload(
        "`raftctl render`, 512 samples", partial(_render, samples=512), ("mitsuba",), "long render"
    ),
}


@contextmanager
def _run_system(name: str, group: str) -> Iterator[Any]:
    """Start a system as a workload group needs it, and yield its adapter."""
    if name == "mitsuba" or group == "no cluster":
        yield None
        return
    if group == "slow disk":
        os.environ["PYTHONPATH"] += f":{SLOW_FSYNC}"
        Path("fsync-delay").write_text("0.005")
    system = SYSTEMS[name]()
    with asyncio.Runner() as runner:
        runner.run(system.start())
        try:
            yield system
        finally:
            runner.run(system.stop())


def main(name: str, scale: str, *keys: str) -> None:
    """Measure workloads of one group on one system and print the results."""
    processes.adopt_orphans()
    results = {}
    with _run_system(name, WORKLOADS[keys[0]].group) as system:
        for key in keys:
            meter = Meter()
            run = WORKLOADS[key].run
            run(Trial(name, system, WARM_UP_SCALE, Meter()))
            output = run(Trial(name, system, float(scale), meter))
            results[key] = {"usage": meter.usage, "output": output or []}
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
