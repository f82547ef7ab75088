"""Compares calls with a forking and a spawning process pool. `CAUSES` lists the known silent differences.

``object_cases.py`` generates thousands of cases. Keep `CAUSES` consistent with ``docs/guide/python-state.md``.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.e2e.differential.object_cases import FAILED, KINDS, READERS, Case, build_program, iter_cases
from tests.e2e.differential.start_methods import CLUSTER, POOLS, run_program
from tests.support.process_cluster import ProcessCluster


class Difference(NamedTuple):
    """An observation that matches neither pool, although nothing failed."""

    case: Case
    reader: str
    results: dict[str, object]


CAUSES: dict[str, Callable[[Case], bool]] = {
    "the main file's caches start empty": lambda case: (
        case[:2] == ("lru_cache", "main") and case.times == "top"
    ),
    "an argument that is also a global is a copy": lambda case: (
        case.module == "main" and case.access in ("argument", "function") and not case.by_owner
    ),
    "a library's changed container is a copy within another value": lambda case: (
        case.module == "installed"
        and case.access in ("attribute", "default", "closure")
        and case.kind in ("dict", "nested dict", "list")
        and case.times.startswith("guard ")
    ),
    "a module's sentinel keeps its identity even as an argument": lambda case: (
        case.kind == "sentinel" and case.access == "argument"
    ),
}


def iter_differences(cluster: ProcessCluster, directory: Path, kind: str) -> Iterator[Difference]:
    files = build_program(kind)
    observations = {
        executor: json.loads(run_program(directory, files, executor, cluster.environment))
        for executor in (*POOLS, CLUSTER)
    }
    for number, case in enumerate(iter_cases(kind)):
        for reader in READERS:
            results = {executor: values[reader][number] for executor, values in observations.items()}
            fork, spawn, ours = results.values()
            if ours == FAILED and FAILED not in (fork, spawn):
                assert kind in ("connection", "holds a lock"), f"only unpicklable objects may fail: {case}"
            elif ours not in (fork, spawn, FAILED) and not fork == spawn == FAILED:
                yield Difference(case, reader, results)


@pytest.mark.timeout(600)
def test_every_silent_difference_has_a_known_cause(one_slot_cluster: ProcessCluster, tmp_path: Path) -> None:
    counts: Counter[str] = Counter()
    unexplained = []
    for kind in KINDS:
        for difference in iter_differences(one_slot_cluster, tmp_path / kind, kind):
            cause = next(
                (cause for cause, applies in CAUSES.items() if applies(difference.case)),
                None,
            )
            if cause is None:
                unexplained.append(difference)
            else:
                counts[cause] += 1

    print(*(f"{count:5} {cause}" for cause, count in counts.most_common()), sep="\n")
    assert not unexplained, f"{len(unexplained)} differences:\n" + "\n".join(map(str, unexplained[:50]))
    assert counts.keys() == CAUSES.keys(), "remove the causes that no longer occur, here and in the docs"
