"""Encodes sample pickles and messages for ``test_samples.py``."""

import logging
import tempfile
from pathlib import Path

from raftd.calls.reporting import call_logging, call_output
from raftd.environment import runtime_env, stored_env
from raftd.security import attempt_tokens
from raftd.spec.attempt_ids import format_attempt_id
from tests.compatibility.calls import compute_fingerprints, run_call, run_submitter
from tests.compatibility.releases import Release


def write_samples(release: Release) -> None:
    pickles = run_submitter()
    results = {}
    for name in pickles["calls"]:
        with tempfile.TemporaryDirectory() as directory:
            results[name] = run_call(pickles, name, Path(directory))
    release.write("pickles", {**pickles, "results": results})

    record = logging.LogRecord("app", logging.INFO, "job.py", 7, "hello", None, None)
    stderr = call_output.encode(call_logging.encode_record(record))
    stderr += call_output.encode(call_output.Diagnostic("x" * 5_000))
    key, blob = stored_env.encrypt(runtime_env.RuntimeEnv(cwd="/project", env={b"A": b"1"}))
    token_verifier = attempt_tokens.new_token_verifier(b"secret")
    messages = {
        "environment": [{"RAFTD_RUNTIME_ENV": key}, blob.decode()],
        "token": [token_verifier.hex(), attempt_tokens.derive_token(b"secret", token_verifier, 7, "1.2")],
        "output": b"".join(stderr).hex(),
        "attempt_id": format_attempt_id(cluster_id=0xC1, task_id=17, attempt=2),
        "fingerprints": compute_fingerprints(),
    }
    release.write("messages", messages)
