"""Encodes sample pickles and messages for ``test_mixed_code.py``."""

import pickle
import tempfile
from pathlib import Path

from raftd.executor.supervisor import ExitCause, Op, SupervisorMessage
from raftd.security import attempt_tokens
from raftd.slot import frames
from raftd.tasks import call_output, surroundings
from tests.compatibility.calls import run_call, run_submitter
from tests.compatibility.releases import Release


def write_samples(release: Release) -> None:
    pickles, results = run_submitter(), {}
    for name in pickles["calls"]:
        with tempfile.TemporaryDirectory() as directory:
            results[name] = run_call(pickles, name, Path(directory))
    release.write("pickles", {**pickles, "results": results})

    output = call_output.CallOutput(bytearray(b'{"msg": "hello"}\n'), streams=[(b"out", 3), (b"err", 3)])
    call_output.active.append(output)
    call_output.mark_echo("err")
    call_output.active.remove(output)
    key, blob = surroundings.encrypt(surroundings.Surroundings(cwd="/project", env={b"A": b"1"}))
    seal = attempt_tokens.new_seal(b"secret")
    messages = {
        "supervisor": SupervisorMessage(Op.EXITED, 3, 4, 5, 6, ExitCause.EXPIRED).encode().hex(),
        "frame": frames.encode(frames.StopRequest("1.2")).hex(),
        "environment": [{"RAFTD_SURROUNDINGS": key}, blob.decode()],
        "token": [seal.hex(), attempt_tokens.derive_token(b"secret", seal, 7, "1.2")],
        "output": (call_output.encode(output) + pickle.dumps(7)).hex(),
    }
    release.write("messages", messages)
