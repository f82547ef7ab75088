"""Tests for the reason code that a ``map`` chunk reports."""

import pickle
from functools import partial
from pathlib import Path

from raftctl.client.pickling import dump_call
from raftd.base.reasons import ReasonCode, code_of
from raftd.scheduler.state.model import AttemptOutcome
from raftd.tasks.builtin import PYTHON_VERSION
from raftd.tasks.chunks import run_chunk
from tests.raftd.executor.fakes import Rig, assignment


async def test_chunk_reports_whether_some_or_all_calls_failed(tmp_path: Path) -> None:
    async with Rig(tmp_path, kinds=("python",)) as rig:
        # Each input is passed to exec(). `ok` also keeps the chunk from returning early on a slow machine.
        ok = "from raftd.tasks import chunks; chunks.SLOW_CALL_S = chunks.LIMIT_S = 100"
        bad = "undefined_name"
        cases = (
            ((bad, bad), ReasonCode.ALL_CALLS_FAILED),
            ((ok, bad), ReasonCode.SOME_CALLS_FAILED),
            ((ok, ok), ""),
        )
        for number, (inputs, reason) in enumerate(cases, 1):
            rows = [pickle.dumps((text,)) for text in inputs]
            payload = dump_call(run_chunk, (partial(tuple, [exec]), rows), {})
            end = await rig.run(assignment(number, "python", PYTHON_VERSION, payload=payload))
            assert (end.outcome, code_of(end.reason)) == (AttemptOutcome.SUCCEEDED, reason)
