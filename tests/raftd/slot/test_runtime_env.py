"""Tests for the runtime environment on real slot processes: variables, working directory and modules."""

import os
from pathlib import Path
from types import ModuleType
from typing import Any

import cloudpickle
from msgspec import msgpack
from msgspec.structs import replace

from raftd import __version__
from raftd.base.reason_messages import describe_reason
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.frames import RunRequest
from raftd.spec.file_names import (
    NOT_IN_BACKUP,
    PROJECT,
    RELOADS_VARIABLE,
    RUNTIME_ENV,
    RUNTIME_ENV_VARIABLE,
)
from raftd.tasks import cipher
from raftd.tasks.builtin import PYTHON_VERSION
from raftd.tasks.runtime_env import (
    MainProgram,
    RuntimeEnv,
    own_modules,
)
from tests.raftd.executor.fakes import Rig, assignment
from tests.raftd.executor.slot_processes import with_test_kinds
from tests.raftd.slot.assignments import with_runtime_env


async def test_program_gets_merged_env_and_submitter_cwd(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    node_env = {**os.environ, "BOTH": "node", "NODE": "yes"}
    runtime_env = RuntimeEnv(env={b"BOTH": b"client", b"CLIENT": b"yes"}, with_node_env=True)
    async with Rig(tmp_path / "node", task_env=node_env) as rig:
        program = ("sh", "-c", "echo $BOTH $NODE $CLIENT; pwd")
        end = await rig.run(with_runtime_env(rig, assignment(1, "shell", *program), runtime_env))
        assert isinstance(end.result, bytes)
        variables, directory = end.result.decode().splitlines()
        assert variables == "client yes yes"
        assert directory.startswith(str(tmp_path / "node"))

        # The submitter's directory is used unless its inode differs. Inode 0 skips that check.
        for number, inode, is_used in ((2, 0, True), (3, shared.stat().st_ino, True), (4, 1, False)):
            runtime_env = RuntimeEnv(cwd=str(shared), cwd_inode=inode, with_node_env=True)
            end = await rig.run(with_runtime_env(rig, assignment(number, "shell", "pwd"), runtime_env))
            assert isinstance(end.result, bytes)
            assert (end.result.decode() == f"{shared}\n") is is_used

        for number, inode, reason in (
            (5, 0, "this node cannot use the working directory /nowhere"),
            (7, 1, "the directory /nowhere was deleted or replaced before the task started"),
        ):
            runtime_env = RuntimeEnv(cwd="/nowhere", cwd_inode=inode, cwd_required=True, with_node_env=True)
            end = await rig.run(with_runtime_env(rig, assignment(number, "shell", "pwd"), runtime_env))
            assert (end.outcome, describe_reason(end.reason)) == (AttemptOutcome.FAILED, reason)
            task = with_runtime_env(rig, assignment(number + 1, "shell", "touch", "a"), runtime_env)
            end = await rig.run(replace(task, outputs=("a",)))
            assert end.outcome is AttemptOutcome.SUCCEEDED, (
                f"a task with outputs should not need that directory: {end.reason}"
            )


async def test_function_imports_shipped_modules(tmp_path: Path) -> None:
    def import_modules() -> tuple[Any, ...]:
        import late  # type: ignore[import-not-found]  # shipped by the submitter
        import pack.part  # type: ignore[import-not-found]  # shipped by the submitter

        return late.VALUE, pack.part.DATA, os.environ["BOTH"]

    modules = {
        "late.py": b"VALUE = 1",
        "pack/__init__.py": b"",
        "pack/part.py": b"from pathlib import Path\nDATA = Path(__file__).with_name('a b.txt').read_text()",
        "pack/a b.txt": b"data",
    }
    payload = cloudpickle.dumps((import_modules, (), {}))
    runtime_env = RuntimeEnv(env={b"BOTH": b"client"}, with_node_env=True)

    async with Rig(tmp_path, kinds=("python",)) as rig:
        for number, value in ((1, 1), (2, 1), (3, 2)):
            edited = modules | {"late.py": f"VALUE = {value}".encode()}
            task = assignment(
                number, "python", PYTHON_VERSION, payload=payload, env={RELOADS_VARIABLE: str(value)}
            )
            end = await rig.run(with_runtime_env(rig, task, runtime_env, edited))
            assert end.outcome is AttemptOutcome.SUCCEEDED, end.reason
            assert cloudpickle.loads(end.result) == (value, "data", "client")

        task = assignment(4, "python", PYTHON_VERSION, payload=payload, submitter_id="another one")
        end = await rig.run(with_runtime_env(rig, task, RuntimeEnv(with_node_env=True)))
        assert describe_reason(end.reason) == "ModuleNotFoundError: No module named 'late'"


async def test_nested_call_ships_imported_module_version(tmp_path: Path) -> None:
    """The module's file may have changed since the submitter imported it."""

    def import_modules() -> tuple[Any, dict[str, bytes]]:
        import version  # type: ignore[import-not-found]  # shipped by the submitter

        from raftctl.client.program.modules import MODULE_TRACKER

        MODULE_TRACKER.refresh()
        return version.TEXT, MODULE_TRACKER.sources()

    file = str(tmp_path / "version.py")
    (tmp_path / "version.py").write_text("TEXT = 'new'")
    payload = cloudpickle.dumps((import_modules, (), {}))

    async with Rig(tmp_path / "node", kinds=("python",)) as rig:
        for number, text in ((1, "old"), (2, "other")):  # two consecutive submitters
            sources = {file: f"TEXT = '{text}'".encode()}
            runtime_env = RuntimeEnv(path=(str(tmp_path),), sources=sources)
            task = assignment(number, "python", PYTHON_VERSION, payload=payload, submitter_id=text)
            end = await rig.run(with_runtime_env(rig, task, runtime_env))
            assert end.outcome is AttemptOutcome.SUCCEEDED, end.reason
            assert cloudpickle.loads(end.result) == (text, sources)


async def test_undecodable_task_is_requeued(tmp_path: Path) -> None:
    """A task from a newer client may still be able to run on another node."""
    newer_env = msgpack.encode({"env": 5, "version": "12.3.4"})
    async with Rig(tmp_path / "node", kinds=("shell", "python")) as rig:
        key, blob = cipher.encrypt(newer_env)
        task = assignment(1, "shell", "true", env={RUNTIME_ENV_VARIABLE: key})
        end = await rig.run(replace(task, files={RUNTIME_ENV: rig.store.add(blob)}))
        assert end.outcome is AttemptOutcome.NOT_STARTED
        assert __version__ in describe_reason(end.reason)
        assert "12.3.4" in describe_reason(end.reason)

        task = with_runtime_env(rig, assignment(2, "shell", "true"), RuntimeEnv())
        end = await rig.run(replace(task, env={RUNTIME_ENV_VARIABLE: "a key in a later format"}))
        assert end.outcome is AttemptOutcome.NOT_STARTED
        assert "cannot decrypt" in describe_reason(end.reason)

        payload = b"craftd.tasks.pickles\nadded_later\n."
        end = await rig.run(assignment(3, "python", PYTHON_VERSION, payload=payload))
        assert end.outcome is AttemptOutcome.NOT_STARTED
        assert "added_later" in describe_reason(end.reason)


async def test_render_tile_rejects_runtime_env(tmp_path: Path) -> None:
    """Otherwise, a variable could make Mitsuba load any library."""
    runtime_env = RuntimeEnv(env={b"DRJIT_LIBLLVM_PATH": b"/tmp/library.so"}, with_node_env=True)
    async with Rig(tmp_path, kinds=("render-tile",)) as rig:
        task = with_runtime_env(rig, assignment(1, "render-tile", "0"), runtime_env)
        end = await rig.run(task)
        assert "accepts no environment variables" in describe_reason(end.reason)

        end = await rig.run(replace(task, task_id=3, token=assignment(3).token, env={}))
        assert "cannot decrypt" in describe_reason(end.reason)


async def test_runtime_env_key_is_required_and_hidden_from_program(tmp_path: Path) -> None:
    runtime_env = RuntimeEnv(env={b"SECRET": b"tiger"}, with_node_env=True)
    async with Rig(tmp_path / "node") as rig:
        end = await rig.run(
            with_runtime_env(rig, assignment(1, "shell", "sh", "-c", "echo $SECRET; env"), runtime_env)
        )
        assert isinstance(end.result, bytes)
        assert end.result.startswith(b"tiger\n")
        assert RUNTIME_ENV_VARIABLE.encode() not in end.result, "the decryption key leaked"

        end = await rig.run(assignment(2, "shell", "true", env={RUNTIME_ENV_VARIABLE: NOT_IN_BACKUP}))
        assert end.outcome is AttemptOutcome.FAILED
        assert "the runtime environment is not in the restored backup" in describe_reason(end.reason)


def test_submitter_credentials_override_attempt_credentials() -> None:
    """This lets a task connect to a different cluster."""
    request = RunRequest(
        1, 1, "1.1", "shell", (), b"", {"SECRET": ""}, None, 0, 0, 0,
        credentials={"RAFTCTL_ADDRESS": "own", "RAFTCTL_TOKEN": "own"},
    )  # fmt: skip
    env = request.environment({b"SECRET": b"tiger", b"RAFTCTL_ADDRESS": b"other"})
    assert env.keys() == {"RAFTCTL_TOKEN", "RAFTD_TASK_ID", "RAFTD_ATTEMPT", "RAFTD_FENCING_TOKEN"}


def test_own_modules_ignores_catch_all_objects() -> None:
    """PyTorch adds such objects to ``sys.modules``."""

    class CatchAllModule(ModuleType):
        def __getattr__(self, name: str) -> object:
            return object()

    modules = {"everything": CatchAllModule("everything"), "nothing": None}
    assert own_modules(modules) == {}  # type: ignore[arg-type]  # Python allows None there


async def test_restricted_node_runs_no_user_code_from_runtime_env(tmp_path: Path) -> None:
    marker = tmp_path / "mark"
    # A pickle that creates the marker directory when loaded.
    program = MainProgram(decimal_context=f"cos\nmkdir\n(V{marker}\ntR.".encode())
    runtime_env = RuntimeEnv(env={b"LD_PRELOAD": b"/evil.so"}, with_node_env=True, main=program)
    kinds = {"noop": (), "test-bytes": ("1",)}
    async with Rig(tmp_path / "node", kinds=tuple(kinds), task_env=with_test_kinds()) as rig:
        for number, (kind, args) in enumerate(kinds.items(), 1):
            end = await rig.run(with_runtime_env(rig, assignment(number, kind, *args), runtime_env))
            assert not marker.exists()
            assert (end.outcome, rig.output(number, "stderr")) == (AttemptOutcome.SUCCEEDED, b"")

        end = await rig.run(replace(assignment(3, "noop"), files={PROJECT: rig.store.add(b"")}))
        assert "installing a project requires" in describe_reason(end.reason)
