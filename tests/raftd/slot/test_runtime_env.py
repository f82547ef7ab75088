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


async def test_programs_get_variables_in_addition_to_those_of_the_node(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    node = {**os.environ, "BOTH": "node", "NODE": "yes"}
    found = RuntimeEnv(env={b"BOTH": b"client", b"CLIENT": b"yes"}, with_node_env=True)
    async with Rig(tmp_path / "node", task_env=node) as rig:
        program = ("sh", "-c", "echo $BOTH $NODE $CLIENT; pwd")
        end = await rig.run(with_runtime_env(rig, assignment(1, "shell", *program), found))
        assert isinstance(end.result, bytes)
        variables, directory = end.result.decode().splitlines()
        assert variables == "client yes yes"
        assert directory.startswith(str(tmp_path / "node"))

        for number, inode, expected in ((2, 0, shared), (3, shared.stat().st_ino, shared), (4, 1, None)):
            found = RuntimeEnv(cwd=str(shared), cwd_inode=inode, with_node_env=True)
            end = await rig.run(with_runtime_env(rig, assignment(number, "shell", "pwd"), found))
            assert isinstance(end.result, bytes)
            assert (end.result.decode() == f"{shared}\n") is (expected is not None)

        for number, inode, reason in (
            (5, 0, "this node cannot use the working directory /nowhere"),
            (7, 1, "the directory /nowhere was deleted or replaced before the task started"),
        ):
            found = RuntimeEnv(cwd="/nowhere", cwd_inode=inode, cwd_required=True, with_node_env=True)
            end = await rig.run(with_runtime_env(rig, assignment(number, "shell", "pwd"), found))
            assert (end.outcome, describe_reason(end.reason)) == (AttemptOutcome.FAILED, reason)
            task = with_runtime_env(rig, assignment(number + 1, "shell", "touch", "a"), found)
            end = await rig.run(replace(task, outputs=("a",)))
            assert end.outcome is AttemptOutcome.SUCCEEDED, f"it has its own directory: {end.reason}"


async def test_functions_import_the_modules_that_their_program_has_sent(tmp_path: Path) -> None:
    def look() -> tuple[Any, ...]:
        import late  # type: ignore[import-not-found]  # a module of the program
        import pack.part  # type: ignore[import-not-found]  # the same

        return late.VALUE, pack.part.DATA, os.environ["BOTH"]

    modules = {
        "late.py": b"VALUE = 1",
        "pack/__init__.py": b"",
        "pack/part.py": b"from pathlib import Path\nDATA = Path(__file__).with_name('a b.txt').read_text()",
        "pack/a b.txt": b"data",
    }
    payload = cloudpickle.dumps((look, (), {}))
    found = RuntimeEnv(env={b"BOTH": b"client"}, with_node_env=True)
    async with Rig(tmp_path, kinds=("python",)) as rig:
        for number, value in ((1, 1), (2, 1), (3, 2)):
            edited = modules | {"late.py": f"VALUE = {value}".encode()}
            task = assignment(
                number, "python", PYTHON_VERSION, payload=payload, env={RELOADS_VARIABLE: str(value)}
            )
            end = await rig.run(with_runtime_env(rig, task, found, edited))
            assert end.outcome is AttemptOutcome.SUCCEEDED, end.reason
            assert cloudpickle.loads(end.result) == (value, "data", "client")

        task = assignment(4, "python", PYTHON_VERSION, payload=payload, submitter_id="another one")
        end = await rig.run(with_runtime_env(rig, task, RuntimeEnv(with_node_env=True)))
        assert describe_reason(end.reason) == "ModuleNotFoundError: No module named 'late'"


async def test_a_nested_call_sends_the_version_of_a_module_that_its_own_program_has(tmp_path: Path) -> None:
    """The file of a module may have changed since the program imported it. The call must send the imported version."""

    def look() -> tuple[Any, dict[str, bytes]]:
        import version  # type: ignore[import-not-found]  # a module of the program

        from raftctl.client.program.modules import MODULE_TRACKER

        MODULE_TRACKER.refresh()
        return version.TEXT, MODULE_TRACKER.sources()

    file = str(tmp_path / "version.py")
    (tmp_path / "version.py").write_text("TEXT = 'new'")
    payload = cloudpickle.dumps((look, (), {}))
    async with Rig(tmp_path / "node", kinds=("python",)) as rig:
        for number, text in ((1, "old"), (2, "other")):  # two programs, one after the other
            sources = {file: f"TEXT = '{text}'".encode()}
            found = RuntimeEnv(path=(str(tmp_path),), sources=sources)
            end = await rig.run(
                with_runtime_env(
                    rig,
                    assignment(number, "python", PYTHON_VERSION, payload=payload, submitter_id=text),
                    found,
                )
            )
            assert end.outcome is AttemptOutcome.SUCCEEDED, end.reason
            assert cloudpickle.loads(end.result) == (text, sources)


async def test_a_node_gives_back_tasks_that_it_cannot_read(tmp_path: Path) -> None:
    """For example, a client of another version has submitted them. Another node may be able to run them."""
    later = msgpack.encode({"env": 5, "version": "12.3.4"})
    own = f"raftd {__version__} on this node cannot"
    async with Rig(tmp_path / "node", kinds=("shell", "python")) as rig:
        key, blob = cipher.encrypt(later)
        task = assignment(1, "shell", "true", env={RUNTIME_ENV_VARIABLE: key})
        end = await rig.run(replace(task, files={RUNTIME_ENV: rig.store.add(blob)}))
        assert end.outcome is AttemptOutcome.NOT_STARTED
        assert describe_reason(end.reason).startswith(
            f"{own} read the environment sent by version 12.3.4: Expected `object`"
        )

        task = with_runtime_env(rig, assignment(2, "shell", "true"), RuntimeEnv())
        end = await rig.run(replace(task, env={RUNTIME_ENV_VARIABLE: "a key in a later format"}))
        assert (end.outcome, describe_reason(end.reason)) == (
            AttemptOutcome.NOT_STARTED,
            f"{own} decrypt the runtime environment",
        )

        payload = b"craftd.tasks.pickles\nadded_later\n."
        end = await rig.run(assignment(3, "python", PYTHON_VERSION, payload=payload))
        assert end.outcome is AttemptOutcome.NOT_STARTED
        assert describe_reason(end.reason).startswith(
            f"{own} read the function: Can't get attribute 'added_later'"
        )


async def test_kinds_that_accept_no_variables_refuse_those_of_the_submitter(tmp_path: Path) -> None:
    """Otherwise, a variable could make Mitsuba load any library."""
    found = RuntimeEnv(env={b"DRJIT_LIBLLVM_PATH": b"/tmp/library.so"}, with_node_env=True)
    async with Rig(tmp_path, kinds=("render-tile",)) as rig:
        task = with_runtime_env(rig, assignment(1, "render-tile", "0"), found)
        refused = "InvalidArguments: render-tile accepts no environment variables, got RAFTD_RUNTIME_ENV"
        assert refused in describe_reason((await rig.run(task)).reason)
        end = await rig.run(replace(task, task_id=3, token=assignment(3).token, env={}))
        assert describe_reason(end.reason) == (
            "ValueError: cannot decrypt the runtime environment: the task has no key"
        )


async def test_programs_do_not_start_without_the_environment_of_their_submitter(tmp_path: Path) -> None:
    found = RuntimeEnv(env={b"SECRET": b"tiger"}, with_node_env=True)
    async with Rig(tmp_path / "node") as rig:
        end = await rig.run(
            with_runtime_env(rig, assignment(1, "shell", "sh", "-c", "echo $SECRET; env"), found)
        )
        assert isinstance(end.result, bytes)
        assert end.result.startswith(b"tiger\n")
        assert RUNTIME_ENV_VARIABLE.encode() not in end.result, "it contains a key"
        end = await rig.run(assignment(2, "shell", "true", env={RUNTIME_ENV_VARIABLE: NOT_IN_BACKUP}))
        assert end.outcome is AttemptOutcome.FAILED
        assert "the runtime environment is not in the restored backup" in describe_reason(end.reason)


def test_credentials_that_the_submitter_has_chosen_replace_those_of_the_attempt() -> None:
    """A task can use another cluster than the one in which it runs."""
    request = RunRequest(
        1, 1, "1.1", "shell", (), b"", {"SECRET": ""}, None, 0, 0, 0,
        credentials={"RAFTCTL_ADDRESS": "own", "RAFTCTL_TOKEN": "own"},
    )  # fmt: skip
    found = request.environment({b"SECRET": b"tiger", b"RAFTCTL_ADDRESS": b"other"})
    assert found.keys() == {"RAFTCTL_TOKEN", "RAFTD_TASK_ID", "RAFTD_ATTEMPT", "RAFTD_FENCING_TOKEN"}


def test_objects_among_the_modules_that_have_every_attribute_are_ignored() -> None:
    """PyTorch adds such objects to ``sys.modules``."""

    class Everything(ModuleType):
        def __getattr__(self, name: str) -> object:
            return object()

    modules = {"everything": Everything("everything"), "nothing": None}
    assert own_modules(modules) == {}  # type: ignore[arg-type]  # Python allows None there


async def test_a_node_that_allows_no_programs_and_functions_runs_no_code_of_users(tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    program = MainProgram(decimal_context=f"cos\nmkdir\n(V{mark}\ntR.".encode())
    found = RuntimeEnv(env={b"LD_PRELOAD": b"/evil.so"}, with_node_env=True, main=program)
    kinds = {"noop": (), "test-bytes": ("1",)}
    async with Rig(tmp_path / "node", kinds=tuple(kinds), task_env=with_test_kinds()) as rig:
        for number, (kind, args) in enumerate(kinds.items(), 1):
            end = await rig.run(with_runtime_env(rig, assignment(number, kind, *args), found))
            assert not mark.exists()
            assert (end.outcome, rig.output(number, "stderr")) == (AttemptOutcome.SUCCEEDED, b"")
        end = await rig.run(replace(assignment(3, "noop"), files={PROJECT: rig.store.add(b"")}))
        assert "installing a project requires" in describe_reason(end.reason)
