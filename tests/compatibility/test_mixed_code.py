"""Current code that runs in one process with 0.4.0's code, or exchanges pickles and messages with it."""

import ast
import json
import pickle
import re
import subprocess
import sys
from collections.abc import Collection, Iterable
from pathlib import Path

import pytest

import raftctl
from raftctl.client import errors, pickling
from raftd.executor import supervisor
from raftd.security import attempt_tokens
from raftd.slot import frames
from raftd.tasks import builtin, call_warnings, surroundings
from raftd.tasks.testing import LocalSlot
from tests.compatibility.inventory import load_fixture
from tests.compatibility.sources import MODULES, imports, parse, reachable

PICKLES = load_fixture("pickles")
MESSAGES = load_fixture("messages")
OLD_MODULES = load_fixture("modules")
OLD_EXPORTS = load_fixture("exports")


@pytest.mark.filterwarnings("ignore:try_ is deprecated")
@pytest.mark.parametrize("name", PICKLES["calls"])
def test_old_calls_return_the_same_results(name: str, tmp_path: Path) -> None:
    slot = LocalSlot(tmp_path)
    for blob in PICKLES["blobs"]:
        slot.put(bytes.fromhex(blob))
    payload = bytes.fromhex(PICKLES["calls"][name])
    result = slot.run(builtin.python, builtin.PYTHON_VERSION, payload=payload, array_index=0)
    assert isinstance(result, bytes)
    assert re.sub(r"\d\.[\de-]+|\de-\d+", "ELAPSED", repr(pickle.loads(result))) == PICKLES["results"][name]


def test_old_failure_carries_its_exception_and_warnings() -> None:
    failure = bytes.fromhex(PICKLES["failure"])
    with pytest.warns(UserWarning, match="a warning from the task"):
        call_warnings.issue(failure)
    error = pickling.load_error("t1", failure)
    assert isinstance(error, errors.TaskFailed)
    assert vars(error) == vars(errors.TaskFailed("failed", "retry"))
    assert error.hint == vars(error)["try_"] == "retry"


def test_new_pickles_use_the_old_names() -> None:
    program = [sys.executable, "-P", str(Path(__file__).with_name("submitter.py"))]
    assert json.loads(subprocess.check_output(program))["names"] == PICKLES["names"]


def test_sdk_records_are_pickled_under_their_old_module() -> None:
    classes = [getattr(raftctl, name) for name in raftctl.__all__]
    data = pickle.dumps([classes, raftctl.ArrayRange.each(["a"])], protocol=0)
    assert set(re.findall(rb"raftd\.scheduler[\w.]*", data)) == {b"raftd.scheduler.state.model"}


def find_missing_imports(new_modules: Iterable[str], old_modules: Collection[str]) -> list[str]:
    """List what the current ``new_modules`` need but 0.4.0's versions of ``old_modules`` do not provide."""
    return sorted(
        f"{module} needs {edge.module}:{edge.name}"
        for module in new_modules
        for edge in imports(module)
        if edge.module in old_modules
        if edge.module not in OLD_EXPORTS or edge.name not in ("", *OLD_EXPORTS[edge.module])
    )


def test_pickled_client_modules_work_with_the_old_raftd() -> None:
    """An interpreter on an old node combines the node's raftd with the caller's raftctl."""
    node_modules = {module for module in MODULES if module.startswith("raftd")}
    roots = set(OLD_MODULES["pickled"]) - node_modules
    client_modules = reachable(roots, lambda edge: edge.module not in node_modules)
    assert find_missing_imports(client_modules, node_modules) == []


def test_lazily_imported_modules_work_in_an_old_slot() -> None:
    """After an installation over a running node, its slots load new files next to any of their old modules."""
    new_modules = reachable(OLD_MODULES["lazy"], lambda edge: edge.module not in OLD_MODULES["preloaded"])
    assert find_missing_imports(new_modules, OLD_EXPORTS) == []


def test_lazily_imported_modules_pass_hints_by_position() -> None:
    for module in reachable(OLD_MODULES["lazy"], lambda edge: edge.module not in OLD_MODULES["preloaded"]):
        for node in ast.walk(parse(module)):
            match node:
                case ast.keyword(arg="hint") | ast.Attribute(attr="hint"):
                    pytest.fail(f"{module}:{node.lineno}: the errors of 0.4.0 have no `hint`")


def test_supervisor_record() -> None:
    record = supervisor.SupervisorMessage(
        supervisor.Op.EXITED, slot=3, serial=4, pid=5, value=6, cause=supervisor.ExitCause.EXPIRED
    )
    assert record.encode().hex() == MESSAGES["supervisor"]


def test_slot_frame() -> None:
    assert frames.Decoder().feed(bytes.fromhex(MESSAGES["frame"])) == [frames.StopRequest("1.2")]


def test_encrypted_runtime_environment(tmp_path: Path) -> None:
    variables, blob = MESSAGES["environment"]
    (tmp_path / "digest").write_text(blob)
    environment = surroundings.read(variables, "digest", tmp_path.joinpath)
    assert environment is not None
    assert (environment.cwd, environment.env) == ("/project", {b"A": b"1"})


def test_attempt_token() -> None:
    seal, token = MESSAGES["token"]
    assert attempt_tokens.derive_token(b"secret", bytes.fromhex(seal), 7, "1.2") == token
    assert attempt_tokens.verify(token, bytes.fromhex(seal))
