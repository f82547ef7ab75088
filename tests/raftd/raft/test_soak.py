"""Random faults, checked by the oracle. ``tests.verification.mutants`` shows that the oracle detects broken rules."""

import hashlib
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

from tests.raftd.raft.soak import soak
from tests.support import EFFORT

SEEDS = range(170, 170 + 30 * EFFORT)
"""The rarest events that ``soak`` counts occur in about one run in 200. The first 30 seeds cover them all."""


def test_no_invariant_breaks_and_every_cluster_recovers() -> None:
    happened: Counter[str] = Counter()
    for seed in SEEDS:
        happened.update(soak(seed))
    never = [what for what, count in happened.items() if not count]
    assert not never, f"these events never happened, so they were not tested: {never}"


TRACE = """
import hashlib
from tests.raftd.raft.soak import Soak
run = Soak(7)
run.run()
print(hashlib.sha256(repr(run.cluster).encode() + repr(sorted(run.event_counts.items())).encode()).hexdigest())
"""


def test_a_seed_gives_the_same_run_under_any_hash_seed() -> None:
    traces = {
        subprocess.run(
            [sys.executable, "-c", TRACE],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            cwd=Path(__file__).parents[3],
            check=True,
            capture_output=True,
        ).stdout
        for hash_seed in ("0", "1", "2")
    }
    assert len(traces) == 1
    assert len(traces.pop().strip()) == 2 * hashlib.sha256().digest_size
