"""Tests for the reason code that a ``map`` chunk reports."""

import pickle
from functools import partial
from pathlib import Path

from raftctl.client.pickling import dump_call
from raftd.base.reasons import ReasonCode, code_of
from raftd.scheduler.state.model import AttemptOutcome
from raftd.tasks.builtin import PYTHON_VERSION
from raftd.tasks.chunks import run_chunk
from tests.raftd.executor.fakes import ExecutorHarness, make_assignment


async def test_chunk_reports_whether_some_or_all_calls_failed(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("python",)) as harness:
        # Each input is passed to exec(). `ok` also keeps the chunk from returning early on a slow machine.
        ok = "from raftd.tasks import chunks; chunks.SLOW_CALL_S = chunks.LIMIT_S = 100"
        bad = "undefined_name"
        cases = (
            ((bad, bad), ReasonCode.ALL_CALLS_FAILED),
            ((ok, bad), ReasonCode.SOME_CALLS_FAILED),
            ((ok, ok), ""),
        )
        for task_id, (inputs, reason) in enumerate(cases, 1):
            rows = [pickle.dumps((text,)) for text in inputs]
            payload = dump_call(run_chunk, (partial(tuple, [exec]), rows), {})
            report = await harness.run(make_assignment(task_id, "python", PYTHON_VERSION, payload=payload))
            assert (report.outcome, code_of(report.reason)) == (AttemptOutcome.SUCCEEDED, reason)
