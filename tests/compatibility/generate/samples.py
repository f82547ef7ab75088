"""Encodes sample pickles and messages for ``test_samples.py``."""

import io
import logging
import tempfile
from pathlib import Path

from raftctl.client.checkpoints import manifest
from raftd.calls.reporting import call_logging, call_output
from raftd.calls.sharing import changes, entries, layers
from raftd.environment import cipher, runtime_env, stored_env
from raftd.security import attempt_tokens
from raftd.spec.attempt_ids import format_attempt_id
from raftd.spec.records import BlobRef
from tests.compatibility.calls import compute_fingerprints, run_call, run_submitter
from tests.compatibility.releases import Release

KEY = bytes(range(32))
CONTENTS = b"longer than one block of the cipher"
ARCHIVE = BlobRef("ab" * 32, 9)
LAYER_INDEX = {"a.txt": layers.Record(entries.Entry(entries.Kind.FILE, size_bytes=len(CONTENTS)), version=3)}
CHANGES = changes.Report({b"a.txt": changes.Change(entries.Kind.FILE)}, ARCHIVE, "origin", "t1")
MANIFEST = manifest.Manifest(
    [manifest.Entry(manifest.Kind.STDOUT, b"0", len(CONTENTS))],
    [manifest.Part(ARCHIVE, [manifest.Entry(manifest.Kind.FILE, b"model", 9, mode=0o644)])],
)


def encode_blobs() -> dict[str, bytes]:
    """Return a sample of each binary format that a task's blobs can have."""
    layer, checkpoint = io.BytesIO(), io.BytesIO()
    writer = layers.LayerWriter(layer, KEY, version=3)
    writer.add([CONTENTS])
    writer.finish(LAYER_INDEX)
    checkpoint.write(CONTENTS)
    manifest.write_manifest(checkpoint, MANIFEST, b"tag")
    return {
        "layer": layer.getvalue(),
        "checkpoint": checkpoint.getvalue(),
        "variable": cipher.encrypt_blob([memoryview(CONTENTS)], KEY),
        "result": changes.add_report(CONTENTS, CHANGES),
    }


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
        **{name: data.hex() for name, data in encode_blobs().items()},
    }
    release.write("messages", messages)
