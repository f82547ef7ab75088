"""Tasks inherit the submitter's runtime environment: working directory, variables and modules.

``small_cluster`` is a shared cluster of two nodes. A *local* client finds it under XDG_STATE_HOME, and its tasks use
the client's files in place. A *remote* client has only a join file: it uploads its modules, and passes on only the
variables in ``inherit_env``.
"""

import json
import os
import subprocess
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from secrets import token_hex
from typing import Any

import pytest
from msgspec.structs import replace

from raftctl import Client, RaftExecutor
from raftctl.cli.dispatch import run
from raftctl.client.models import Accepted
from raftctl.client.submission import Graph, Submission
from raftd.errors import ExitCode
from tests.e2e import pools
from tests.e2e.secret_leaks import find_files_containing
from tests.raftd.slot.projects import LOCK, write_files
from tests.support.blocking import run_on
from tests.support.fake_uv import UV
from tests.support.process_cluster import ClusterFactory, ProcessCluster
from tests.support.sdk_programs import remote_environment


@pytest.mark.parametrize("title", pools.CASES)
def test_executor_behaves_as_documented(
    small_cluster: ProcessCluster, monkeypatch: pytest.MonkeyPatch, title: str
) -> None:
    """On a local cluster, calls see the environment, directory and modules, as in a process pool."""
    for name in ("XDG_STATE_HOME", "RAFTCTL_CLUSTER"):
        monkeypatch.setenv(name, small_cluster.environment[name])
    if "cancel_on_disconnect" in title:
        # This case kills its client, and waits for the cluster to notice.
        small_cluster.run("settings", "client_timeout_ms=2000")
    runner, expected = pools.CASES[title]
    assert pools.run_case(runner) == expected


def test_shell_task_inherits_submitter_cwd_and_environment(
    small_cluster: ProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "some data"
    directory.mkdir()
    (directory / "job.sh").write_text('#!/bin/sh\necho "$SECRET" > result.txt\npwd\n')
    (directory / "job.sh").chmod(0o755)
    (directory / "job.json").write_text('{"kind": "shell", "args": ["./job.sh"]}')

    # Submit with the CLI, from arguments and from a file.
    for argv in (["shell", "--", "./job.sh"], ["--file", "job.json"]):
        result = subprocess.run(
            [sys.executable, "-m", "raftctl", "submit", "--wait", "-o", "json", *argv],
            cwd=directory,
            env={**small_cluster.environment, "SECRET": "tiger", "PYTHONPATH": os.getcwd()},
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        assert (directory / "result.txt").read_text() == "tiger\n"
        (directory / "result.txt").unlink()
        assert "tiger" not in result.stdout, "the environment must be redacted"

    # Submit with the SDK.
    monkeypatch.setenv("XDG_STATE_HOME", str(small_cluster.home))
    monkeypatch.setenv("SECRET", "tiger")
    monkeypatch.chdir(directory)
    with Client(small_cluster.name) as client:
        [task] = client.wait([client.submit(Submission("shell", ("./job.sh",))).task_id], timeout=60)
        assert client.result(task) == os.fsencode(directory) + b"\n"
    assert (directory / "result.txt").read_text() == "tiger\n"

    # --cwd overrides the inherited directory.
    argv = ["submit", "--wait", "-o", "json", "--cwd"]
    private = small_cluster.run(*argv, "private", "shell", "--", "pwd").json()
    assert str(tmp_path) not in private["result"]["text"]
    rejection = small_cluster.run(
        "submit", "--cwd", str(tmp_path / "nowhere"), "shell", "--", "pwd", code=ExitCode.USAGE
    )
    assert "nowhere" in rejection.stderr


REMOTE_PROGRAM = """
import os, shutil, sys
from raftctl import RaftExecutor
from helper import double

def probe():
    import pack.late  # never imported by the caller
    return pack.late.TEXT, double(21), os.getenv("SECRET"), os.getcwd(), os.getenv("PATH")

with RaftExecutor(inherit_env=["SECRET"]) as executor:
    executor.submit(double, 1).result()  # uploads the modules
    os.chdir("/")
    shutil.rmtree(os.path.dirname(os.path.abspath(sys.argv[0])))
    print(*executor.submit(probe).result(), sep="|")
"""


def test_remote_call_imports_uploaded_caller_modules(small_cluster: ProcessCluster, tmp_path: Path) -> None:
    """Simulate a program on another machine: the cluster cannot use the program's files.

    The program's environment hides that the cluster is local, and the program deletes its files before the last call.
    """
    files = {
        "program.py": REMOTE_PROGRAM,
        "helper.py": "def double(n): return 2 * n",
        "pack/__init__.py": "",
        "pack/late.py": "import pkgutil; TEXT = pkgutil.get_data('pack', 'data.txt').decode()",
        "pack/data.txt": "some data",
    }
    directory = tmp_path / "program"
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)

    result = subprocess.run(
        [sys.executable, directory / "program.py"],
        cwd=directory,
        env={**remote_environment(small_cluster, tmp_path), "SECRET": "tiger", "PATH": "/nowhere"},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )

    assert result.returncode == 0, result.stderr
    text, number, secret, cwd, path = result.stdout.strip().split("|")
    assert text == "some data"
    assert number == "42"
    assert secret == "tiger"
    assert cwd.startswith(str(small_cluster.home)), "the call runs in a private directory"
    assert path != "/nowhere"  # PATH is not in inherit_env
    newest = small_cluster.tasks("--limit", "1")[-1]
    assert "tiger" not in str(newest)


PROGRAM = """
import multiprocessing
import pickle
import sys
from dataclasses import dataclass

from options import train
from raftctl import RaftExecutor

count = 0

@dataclass
class Point:
    x: int

    def move(self):
        global count
        count += 1

def square(x):
    return x * x

def pool(method):
    with multiprocessing.get_context(method).Pool(2) as workers:
        return workers.map(square, range(5))

def probe(point):
    import __main__
    assert __main__.square(3) == 9
    assert type(pickle.loads(pickle.dumps(point))) is Point
    with RaftExecutor() as executor:
        inner = executor.submit(Point, 2).result()
    assert type(inner) is __main__.Point
    return inner, sys.argv[1:]

if __name__ == "__main__":
    with RaftExecutor() as executor:
        # options.py parses sys.argv on import, so train() multiplies by 0.5 only if the worker has the caller's argv.
        assert list(executor.map(train, range(3))) == [0.0, 0.5, 1.0]
        # A call's own child processes can find square() in the main module.
        assert list(executor.map(pool, ["fork", "spawn"])) == [[0, 1, 4, 9, 16]] * 2
        point, arguments = executor.submit(probe, Point(1)).result()
    assert arguments == ["--lr", "0.5"]
    assert type(point) is Point
    point.move()
    assert count == 1, "a result must not change the classes of the program"
    print("done")
"""

OPTIONS = """
import argparse

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.1)
ARGS = parser.parse_args()

def train(x):
    return x * ARGS.lr
"""


@pytest.mark.parametrize("is_local", [True, False], ids=["local", "remote"])
def test_calls_can_access_main_module_and_argv(
    small_cluster: ProcessCluster, tmp_path: Path, is_local: bool
) -> None:
    (tmp_path / "my-program.py").write_text(PROGRAM)  # this name cannot be imported
    (tmp_path / "options.py").write_text(OPTIONS)
    result = subprocess.run(
        [sys.executable, "my-program.py", "--lr", "0.5"],
        cwd=tmp_path,
        env=small_cluster.environment if is_local else remote_environment(small_cluster, tmp_path),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert result.stdout == "done\n", result.stderr


VISIBLE = "visible-argument"
"""A positive control: arguments are not encrypted, so a search of the nodes' files must find this one."""
CHECK = '[ "$EXPLICIT" = "$INHERITED" ] && [ -n "$EXPLICIT" ]'
"""Succeeds if both variables reached the task."""


def submit_through_every_api(client: Client, raftctl: Callable[..., None], directory: Path) -> list[str]:
    """Submit tasks that need the same secret from `Submission.env` and from the inherited environment."""
    secret = os.environ["INHERITED"]
    program = Submission("shell", ("sh", "-c", CHECK), env={"EXPLICIT": secret}, inherit_env=("INHERITED",))
    single = client.submit(replace(program, args=(*program.args, VISIBLE)))
    array = client.submit(replace(program, array=range(2)))
    # The second submission only makes the batch's environments differ. It fails CHECK, so its id is not returned.
    batched, _ = client.submit_many([program, replace(program, env={"EXPLICIT": "other"})])
    assert isinstance(batched, Accepted), batched
    graph = client.submit(Graph({"first": program, "second": replace(program, after="first")}))
    other = client.submit(Submission("noop", env={"EXPLICIT": secret}))

    def probe() -> bool:
        return os.environ["EXPLICIT"] == os.environ["INHERITED"] != ""

    call = client.with_options(env={"EXPLICIT": secret}, inherit_env=["INHERITED"]).call(probe)
    assert call.result(timeout=60)

    options = ("--env", f"EXPLICIT={secret}", "--inherit-env", "INHERITED")
    raftctl("submit", "--wait", *options, "shell", "--", "sh", "-c", CHECK)
    work = {"kind": "shell", "args": program.args, "env": {"EXPLICIT": secret}, "inherit_env": ["INHERITED"]}
    (directory / "work.json").write_text(json.dumps(work))
    raftctl("submit", "--wait", "--file", str(directory / "work.json"))
    return [single.task_id, *array.task_ids, batched.task_id, *graph.task_ids, other.task_id]


@pytest.mark.parametrize("is_local", [True, False], ids=["local", "remote"])
def test_environment_secrets_are_never_stored_or_returned_in_plaintext(
    small_cluster: ProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_local: bool
) -> None:
    secret = token_hex(10)
    monkeypatch.setenv("INHERITED", secret)
    monkeypatch.setenv("XDG_STATE_HOME", str(small_cluster.home if is_local else tmp_path))
    if is_local:
        monkeypatch.setenv("RAFTCTL_CLUSTER", small_cluster.name)
    else:  # a remote client has only the join file
        monkeypatch.setenv("RAFTCTL_JOIN_FILE", str(small_cluster.join_file))

    def raftctl(*argv: str) -> None:
        assert run(argv) == 0, argv

    with Client() as client:
        ids = submit_through_every_api(client, raftctl, tmp_path)

        # A retry uses the original secret, even if the variable has changed since.
        script = f"test -e {tmp_path}/fixed || exit 1; {CHECK}"
        failing = Submission(
            "shell", ("sh", "-c", script), env={"EXPLICIT": secret}, inherit_env=("INHERITED",)
        )
        [failed] = client.wait(client.submit(failing), timeout=60)
        (tmp_path / "fixed").touch()
        monkeypatch.setenv("INHERITED", "changed")
        ids += client.retry(failed)[0].ids
        assert {task.state for task in client.wait(ids, timeout=60)} == {"succeeded"}

        # Write snapshots for the search on disk below.
        for node in small_cluster.nodes():
            run_on(client, client._internal.cluster.take_snapshot(node))

        # No response contains the secret: status, tasks, one task's whole event history, and all blobs.
        responses: list[Any] = [client.status(), client.task(ids[0]), client.explain(ids[0]), *client.tasks()]
        responses += client.watch(task=ids[0], from_index=1, to_index=client.task(ids[0])._changed_index)
        responses += [client.blobs.get(stat.blob.digest) for stat in client.blobs.list()]
    response_text = "".join(map(repr, responses))
    assert "EXPLICIT" in response_text  # only the value is hidden
    assert secret not in response_text

    # Neither do the logs and snapshots on disk.
    suffixes = {path.suffix for path in find_files_containing(VISIBLE, small_cluster.directory)}
    assert {".wal", ".snapshot"} <= suffixes, "the search must find unencrypted data"
    assert not find_files_containing(secret, small_cluster.directory)


def test_initializer_without_its_module_gets_the_projects_hint(
    make_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    uv = UV.format(log=tmp_path / "log", python=sys.executable)
    write_files(tmp_path, {"bin/uv": uv, "project/uv.lock": LOCK})
    (tmp_path / "bin/uv").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    cluster = make_cluster(1, "--slots", "1")
    monkeypatch.setenv("XDG_STATE_HOME", str(cluster.home))

    options: dict[str, Any] = {"project": tmp_path / "project", "project_groups": "dev"}
    with RaftExecutor(1, None, __import__, ["fancy_plots"], cluster=cluster.name, **options) as executor:
        text = "".join(traceback.format_exception_only(executor.submit(int).exception(timeout=60)))
    assert "try: project_extras='plot'" in text
    assert "project='.'" not in text


def test_project_can_pin_old_cloudpickle(
    make_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The project's cloudpickle is an empty stub, so the call works only if the slot unpickles it with its own copy."""
    uv = tmp_path / "bin" / "uv"
    project = tmp_path / "project"
    uv.parent.mkdir()
    uv.write_text(UV.format(log=tmp_path / "log", python=sys.executable))
    uv.chmod(0o755)

    (project / "cloudpickle").mkdir(parents=True)
    (project / "cloudpickle" / "__init__.py").write_text("__version__ = '2.2.1'")
    (project / "requirements.txt").write_text("cloudpickle==2.2.1")

    # The node inherits this PATH, and builds the project's environment with the fake uv.
    monkeypatch.setenv("PATH", f"{uv.parent}:{os.environ['PATH']}")
    cluster = make_cluster(1, "--slots", "1")
    monkeypatch.setenv("XDG_STATE_HOME", str(cluster.home))

    def version() -> Any:
        import cloudpickle

        return cloudpickle.__version__

    with RaftExecutor(cluster=cluster.name, project=project) as executor:
        assert executor.submit(version).result(timeout=60) == "2.2.1"

        # The runtime environment is an input blob too, but it must not cost each call a new interpreter.
        assert len({executor.submit(os.getpid).result(timeout=60) for _ in range(3)}) == 1
