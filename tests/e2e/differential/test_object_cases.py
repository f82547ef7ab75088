"""Compares calls with a forking and a spawning process pool. `CAUSES` lists the known silent differences.

``object_cases.py`` generates thousands of cases. Keep `CAUSES` consistent with ``docs/reference/differences.md``.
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

# These kinds are pickled by name or not at all, so their state never travels. A module's number is a mere value.
_NOT_SENT = ("class", "logger", "registry", "lru_cache", "connection", "holds a lock", "number")


class Difference(NamedTuple):
    """An observation that matches neither pool, although nothing failed."""

    case: Case
    reader: str
    results: dict[str, object]


def _is_top_level_change(case: Case) -> bool:
    if case.module == "main":
        return case.times == "top" and case.kind in ("logger", "lru_cache")
    has_no_variable = case.access in ("import", "argument", "function")  # the main file only names the module
    # Finding the object would mean pickling a variable with a library's instance, which may be slow.
    is_hidden = case[1:3] == ("installed", "attribute") and case.kind in ("instance", "slots", "bound method")
    return case.times == "top" and (has_no_variable or is_hidden or case.kind in _NOT_SENT)


def _is_alias(case: Case) -> bool:
    if case.module != "main":
        return False
    if case.access in ("argument", "function"):  # an argument and a global in the same call
        return not case.by_owner or case.kind == "lru_cache"
    return case.access in ("attribute", "default", "closure") and case.kind not in _NOT_SENT


CAUSES: dict[str, Callable[[Case, str], bool]] = {
    "the main file's top level does not run": lambda case, _: _is_top_level_change(case),
    "aliases within the main file become separate copies": lambda case, _: _is_alias(case),
    "a library's generator is not seeded by the client": lambda case, _: (
        case[:2] == ("generator", "installed") and case.times == "top"
    ),
    "a module's generator travels only with the calls that refer to it": lambda case, reader: (
        case[:2] == ("generator", "own") and case.times == "top" and reader == "module"
    ),
    "a module's sentinel keeps its identity even as an argument": lambda case, _: (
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
                (cause for cause, applies in CAUSES.items() if applies(difference.case, difference.reader)),
                None,
            )
            if cause is None:
                unexplained.append(difference)
            else:
                counts[cause] += 1

    print(*(f"{count:5} {cause}" for cause, count in counts.most_common()), sep="\n")
    assert not unexplained, f"{len(unexplained)} differences:\n" + "\n".join(map(str, unexplained[:50]))
    assert counts.keys() == CAUSES.keys(), (
        "remove the causes that no longer occur, here and in differences.md"
    )
