"""Tasks on another machine than their submitter, on real slot processes: environment, directory and modules."""

import hashlib
import os
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from glob import glob
from pathlib import Path
from threading import Barrier, get_native_id
from types import ModuleType
from typing import Any

import cloudpickle
import pytest
from msgspec import msgpack
from msgspec.structs import replace

from raftd import __version__
from raftd.executor.frames import RunRequest
from raftd.scheduler.attach import Assignment
from raftd.scheduler.files import SURROUNDINGS, SURROUNDINGS_VARIABLE
from raftd.scheduler.model import AttemptOutcome
from raftd.tasks.builtin import PYTHON_VERSION
from raftd.tasks.surroundings import (
    Surroundings,
    digest_of,
    encode_modules,
    encrypt,
    own_modules,
    read,
    write,
    write_encoded,
)
from tests.executor.fakes import Rig, assignment


async def sent(
    rig: Rig, task: Assignment, found: Surroundings, modules: Mapping[str, bytes] = {}
) -> Assignment:
    """Return a task that gets the submitter's directory, variables and modules (its surroundings) as blobs."""
    if modules:
        found.modules = (await rig.store.put(encode_modules(modules))).digest
    key, blob = encrypt(found)
    digest = (await rig.store.put(blob)).digest
    return replace(task, files={SURROUNDINGS: digest}, env={SURROUNDINGS_VARIABLE: key})


async def test_programs_get_variables_in_addition_to_those_of_the_node(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    node = {**os.environ, "BOTH": "node", "NODE": "yes"}
    found = Surroundings(env={b"BOTH": b"client", b"CLIENT": b"yes"}, with_node_env=True)
    async with Rig(tmp_path / "node", task_env=node) as rig:
        program = ("sh", "-c", "echo $BOTH $NODE $CLIENT; pwd")
        end = await rig.run(await sent(rig, assignment(1, "shell", *program), found))
        assert isinstance(end.result, bytes)
        variables, directory = end.result.decode().splitlines()
        assert variables == "client yes yes"
        assert directory.startswith(str(tmp_path / "node"))

        for number, inode, expected in ((2, 0, shared), (3, shared.stat().st_ino, shared), (4, 1, None)):
            found = Surroundings(cwd=str(shared), cwd_inode=inode, with_node_env=True)
            end = await rig.run(await sent(rig, assignment(number, "shell", "pwd"), found))
            assert isinstance(end.result, bytes)
            assert (end.result.decode() == f"{shared}\n") is (expected is not None)

        for number, inode, reason in (
            (5, 0, "this node cannot use the directory /nowhere of the submitter"),
            (7, 1, "the directory /nowhere was deleted or replaced before the task started"),
        ):
            found = Surroundings(cwd="/nowhere", cwd_inode=inode, cwd_required=True, with_node_env=True)
            end = await rig.run(await sent(rig, assignment(number, "shell", "pwd"), found))
            assert (end.outcome, end.reason) == (AttemptOutcome.FAILED, reason)
            task = await sent(rig, assignment(number + 1, "shell", "touch", "a"), found)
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
    found = Surroundings(env={b"BOTH": b"client"}, with_node_env=True)
    async with Rig(tmp_path, kinds=("python",)) as rig:
        for number, value in ((1, 1), (2, 1), (3, 2)):
            edited = modules | {"late.py": f"VALUE = {value}".encode()}
            task = assignment(number, "python", PYTHON_VERSION, payload=payload)
            end = await rig.run(await sent(rig, task, found, edited))
            assert end.outcome is AttemptOutcome.SUCCEEDED, end.reason
            assert cloudpickle.loads(end.result) == (value, "data", "client")
        left = glob("**/late.py", root_dir=tmp_path, recursive=True)
        assert len(left) == 1, "the old version is replaced"

        task = assignment(4, "python", PYTHON_VERSION, payload=payload, program="another one")
        end = await rig.run(await sent(rig, task, Surroundings(with_node_env=True)))
        assert end.reason == "ModuleNotFoundError: No module named 'late'"


async def test_a_nested_call_sends_the_version_of_a_module_that_its_own_program_has(tmp_path: Path) -> None:
    """The file of a module may have changed since the program imported it. The call must send the imported version."""

    def look() -> tuple[Any, dict[str, bytes]]:
        import version  # type: ignore[import-not-found]  # a module of the program

        from raftctl.client.program import PROGRAM

        PROGRAM.refresh()
        return version.TEXT, PROGRAM.sources()

    file = str(tmp_path / "version.py")
    (tmp_path / "version.py").write_text("TEXT = 'new'")
    payload = cloudpickle.dumps((look, (), {}))
    async with Rig(tmp_path / "node", kinds=("python",)) as rig:
        for number, text in ((1, "old"), (2, "other")):  # two programs, one after the other
            sources = {file: f"TEXT = '{text}'".encode()}
            path = write(Surroundings(path=(str(tmp_path),), sources=sources), tmp_path / "surroundings")
            env = {SURROUNDINGS_VARIABLE: str(path)}
            end = await rig.run(assignment(number, "python", PYTHON_VERSION, payload=payload, env=env))
            assert end.outcome is AttemptOutcome.SUCCEEDED, end.reason
            assert cloudpickle.loads(end.result) == (text, sources)


def test_several_threads_can_write_the_same_file(tmp_path: Path) -> None:
    """A program may call functions in several threads, and each of the first calls writes the environment."""
    together = Barrier(8)

    def first_call(number: int) -> Path:
        together.wait()
        return write(Surroundings(env={b"NUMBER": b"%d" % number}), tmp_path)

    with ThreadPoolExecutor(8) as pool:
        for number in range(100):
            [path] = set(pool.map(first_call, [number] * 8))
            assert list(tmp_path.glob(".*")) == []
            assert path.exists()


def test_a_file_that_a_loss_of_power_has_emptied_is_written_again(tmp_path: Path) -> None:
    found = Surroundings(env={b"A": b"1"})
    path = write(found, tmp_path)
    path.write_bytes(b"")
    assert write(found, tmp_path) == path
    assert read({SURROUNDINGS_VARIABLE: str(path)}, "", Path) == replace(found, version=__version__)


async def test_a_node_gives_back_tasks_that_it_cannot_read(tmp_path: Path) -> None:
    """For example, a client of another version has submitted them. Another node may be able to run them."""
    later = msgpack.encode({"env": 5, "version": "12.3.4"})
    own = f"raftd {__version__} on this node cannot"
    async with Rig(tmp_path / "node", kinds=("shell", "python")) as rig:
        path = write_encoded(later, tmp_path / "surroundings")
        end = await rig.run(assignment(1, "shell", "true", env={SURROUNDINGS_VARIABLE: str(path)}))
        assert end.outcome is AttemptOutcome.NOT_STARTED
        assert end.reason.startswith(
            f"{own} read the environment that a client of version 12.3.4 has sent: Expected `object`"
        )

        task = await sent(rig, assignment(2, "shell", "true"), Surroundings())
        end = await rig.run(replace(task, env={SURROUNDINGS_VARIABLE: "a key in a later format"}))
        assert (end.outcome, end.reason) == (
            AttemptOutcome.NOT_STARTED,
            f"{own} decrypt the environment of the submitter",
        )

        payload = b"craftd.tasks.pickles\nadded_later\n."
        end = await rig.run(assignment(3, "python", PYTHON_VERSION, payload=payload))
        assert end.outcome is AttemptOutcome.NOT_STARTED
        assert end.reason.startswith(f"{own} read the function: Can't get attribute 'added_later'")


def test_the_error_of_a_full_disk_names_the_file(tmp_path: Path) -> None:
    surroundings = Surroundings()
    written = write(surroundings, tmp_path)
    written.unlink()
    (tmp_path / f".{written.name}.{get_native_id()}").symlink_to("/dev/full")
    with pytest.raises(OSError, match="No space left on device") as caught:
        write(surroundings, tmp_path)
    assert caught.value.filename == str(written)
    assert list(tmp_path.iterdir()) == []


async def test_kinds_that_accept_no_variables_refuse_those_of_the_submitter(tmp_path: Path) -> None:
    """Otherwise, a variable could make Mitsuba load any library."""
    found = Surroundings(env={b"DRJIT_LIBLLVM_PATH": b"/tmp/library.so"}, with_node_env=True)
    async with Rig(tmp_path, kinds=("render-tile",)) as rig:
        task = await sent(rig, assignment(1, "render-tile", "0"), found)
        refused = "InvalidArguments: render-tile accepts no environment variables, got RAFTD_SURROUNDINGS"
        assert (await rig.run(task)).reason == refused
        variable = {SURROUNDINGS_VARIABLE: str(write(found, tmp_path / "surroundings"))}
        assert (await rig.run(assignment(2, "render-tile", "0", env=variable))).reason == refused
        end = await rig.run(replace(task, task_id=3, token=assignment(3).token, env={}))
        assert end.reason == (
            "ValueError: the environment of the submitter cannot be decrypted: the task does not have its key"
        )


async def test_programs_do_not_start_without_the_environment_of_their_submitter(tmp_path: Path) -> None:
    path = write(Surroundings(env={b"SECRET": b"tiger"}, with_node_env=True), tmp_path / "surroundings")
    async with Rig(tmp_path / "node") as rig:
        task = assignment(1, "shell", "sh", "-c", "echo $SECRET; env", env={SURROUNDINGS_VARIABLE: str(path)})
        end = await rig.run(task)
        assert isinstance(end.result, bytes)
        assert end.result.startswith(b"tiger\n")
        assert SURROUNDINGS_VARIABLE.encode() not in end.result, "it may contain a key"
        path.unlink()
        path = path.with_name("missing")
        end = await rig.run(assignment(2, "shell", "true", env={SURROUNDINGS_VARIABLE: str(path)}))
        assert end.reason == (
            f"OSError: the environment of the submitter cannot be read: No such file or directory: {path}"
        )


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


@pytest.mark.parametrize("size_bytes", [0, 1_000, 1_000_000])
def test_small_and_large_data_has_the_digest_of_a_blob(size_bytes: int) -> None:
    assert digest_of(b"x" * size_bytes) == hashlib.sha256(b"x" * size_bytes).hexdigest()


def test_the_digest_of_an_environment_does_not_load_openssl() -> None:
    """`raftctl run` needs this digest before it can submit its task."""
    code = "import sys, raftd.tasks.surroundings as s; s.digest_of(bytes(8_000)); sys.exit('_hashlib' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=100)
