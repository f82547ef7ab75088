"""The plug-ins for Snakemake and Hydra in ``contrib/``, on a real cluster.

Only ``scripts/nightly`` runs this file, in a virtual environment with both plug-ins. Jobs wait until the test creates
the file ``go``, so the test decides what happens while they run.
"""

import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_fixtures import lend_cluster
from tests.support.doc_examples import Command, recipe, replay_steps
from tests.support.process_cluster import ProcessCluster, plain_cluster
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.check("plugins"),
    pytest.mark.requires(modules=["hydra_plugins.raft_launcher", "snakemake_executor_plugin_raft"]),
]

DEADLINE_S = 60
SECRET = "a-very-secret-value"

# The target "all" runs three jobs: two of "part", then "total". "broken" fails, and "huge" fits on no node.
SNAKEFILE = """
envvars: "PASSWORD"

rule all:
    input: "sum.txt"

rule part:
    output: "part-{n}.txt"
    resources: mem_mb=500, gpu=1, runtime=10
    threads: 2
    shell:
        "echo started > {output}; touch started-{wildcards.n}; until [ -e go ]; do sleep 0.1; done; "
        "echo {threads} $CUDA_VISIBLE_DEVICES $PASSWORD >> {output}"

rule total:
    input: expand("part-{n}.txt", n=(1, 2))
    output: "sum.txt"
    shell: "cat {input} > {output}"

rule broken:
    output: "broken.txt"
    shell: "echo the input is corrupt >&2; exit 3"

rule tool:
    output: "tool.txt"
    shell: "sort </dev/null > {output}"

rule huge:
    output: "huge.txt"
    resources: gpu=9
    shell: "touch {output}"
"""

# A Hydra application. "+lr=1,2" sweeps over two jobs, numbered from 0. Job N records its node and GPU in runs/N/gpu.
TRAIN = """
import os, pathlib, subprocess
import hydra
from hydra.core.hydra_config import HydraConfig

@hydra.main(version_base=None)
def train(config):
    pathlib.Path(f"started-{config.lr}").touch()
    subprocess.run("until [ -e go ]; do sleep 0.1; done", shell=True)
    if config.lr < 0:
        raise ValueError("the rate is negative")
    gpu = f"{os.environ['RAFTD_NODE']} {os.environ.get('CUDA_VISIBLE_DEVICES')}"
    pathlib.Path(HydraConfig.get().runtime.output_dir, "gpu").write_text(gpu)
    if config.lr == 1:
        raise SystemExit(0)  # must count as success

train()
"""
SNAKEMAKE = ("-m", "snakemake", "--executor=raft", "--jobs=9", "--default-resources=mem_mb=0")
SWEEP = ("train.py", "-m", "hydra/launcher=raft", "hydra.sweep.dir=runs")


class Program:
    """A background Python process."""

    def __init__(self, cluster: ProcessCluster, directory: Path, argv: tuple[str, ...]) -> None:
        self._output = directory / "output"
        with self._output.open("w") as file:
            self.process = subprocess.Popen(
                # If pytest runs as a background job, its children inherit SIGINT as ignored.
                ["env", "--default-signal=INT", sys.executable, *argv],
                cwd=directory,
                env={**cluster.environment, "PASSWORD": SECRET, "XDG_CACHE_HOME": str(cluster.home)},
                stdout=file,
                stderr=file,
            )

    def text(self) -> str:
        return self._output.read_text()

    def wait(self, code: int) -> str:
        """Wait for the process, check its exit code and return its output."""
        assert self.process.wait(DEADLINE_S) == code, self.text()
        return self.text()


ProgramStarter = Callable[..., Program]


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[ProcessCluster]:
    with plain_cluster(size=3) as cluster:
        cluster.run("cluster", "restart", "--slots", "2")
        for node in cluster.nodes():
            cluster.run("node", "label", node, "gpus=0,1", "mem=4G")
        yield cluster


@pytest.fixture
def cluster(request: pytest.FixtureRequest, shared_cluster: ProcessCluster) -> Iterator[ProcessCluster]:
    """Three nodes, each with two slots and two GPUs, and without tasks."""
    shared_cluster.run("task", "purge", "--older-than", "0s")
    yield from lend_cluster(request, shared_cluster)


@pytest.fixture
def workdir(tmp_path: Path) -> Path:
    """The working directory for the workflow and the sweep."""
    (tmp_path / "Snakefile").write_text(SNAKEFILE)
    (tmp_path / "train.py").write_text(TRAIN)
    return tmp_path


@pytest.fixture
def start(cluster: ProcessCluster, workdir: Path) -> Iterator[ProgramStarter]:
    """Yield a function that starts Python with the given arguments in `workdir`."""
    programs: list[Program] = []

    def run(*argv: str) -> Program:
        programs.append(Program(cluster, workdir, argv))
        return programs[-1]

    yield run
    for program in programs:
        print(program.text())
        program.process.kill()
        program.process.wait()


def wait_started(workdir: Path, count: int) -> None:
    wait_until(
        lambda: len(list(workdir.glob("started-*"))) == count, DEADLINE_S, f"{count} jobs have started"
    )


def kill_as_leader(cluster: ProcessCluster, task: dict[str, Any]) -> None:
    """Make the node that runs `task` the leader, then kill it."""
    node = task["attempts"][-1]["node"]
    if cluster.leader() != node:
        cluster.run("raft", "transfer-leader", node)
    cluster.run("kill", node)
    wait_until(lambda: cluster.nodes()[node]["health"] == "lost", DEADLINE_S, f"{node} is lost")


def read_suggested_logs(cluster: ProcessCluster, text: str) -> str:
    """Run the ``raftctl logs`` command that an error in `text` suggests, and return its output."""
    errors = "\n".join(line for line in text.splitlines() if "note: " not in line)
    _, _, suggestion = errors.partition("try: raftctl logs ")
    with cluster.start("logs", suggestion.split()[0]) as command:
        return "".join(command.communicate())


def test_workflow_survives_failover_and_reports_failed_job(
    cluster: ProcessCluster, workdir: Path, start: ProgramStarter
) -> None:
    snakemake = start(*SNAKEMAKE, "--keep-going", "all", "broken")
    wait_started(workdir, count=2)
    assert SECRET not in subprocess.check_output(["ps", "-eww", "-o", "args"], text=True)

    interrupted = cluster.tasks("--state", "running", "--name", "part")[0]
    kill_as_leader(cluster, interrupted)
    (workdir / "go").touch()
    text = snakemake.wait(code=1)

    # Each part wrote "started", then its thread count, GPU and password.
    lines = (workdir / "sum.txt").read_text().splitlines()
    assert lines[::2] == ["started", "started"]
    assert set(lines[1::2]) <= {f"2 0 {SECRET}", f"2 1 {SECRET}"}

    # The interrupted task ran again, with the resources of its Snakemake rule.
    task = cluster.task(interrupted["task_id"])
    assert task["state"] == "succeeded"
    assert len(task["attempts"]) == 2
    assert task["slots"] == 2
    assert task["run_timeout_ms"] == 600_000  # runtime=10, in minutes
    assert task["resources"]["milli_gpus"] == 1000
    assert task["resources"]["memory_mib"] == 477  # 500 MB

    # The error message leads to the failed job's log.
    assert [task["name"] for task in cluster.tasks("--state", "failed")] == ["broken"]
    cluster.run("cluster", "start")  # the killed node may have the only replica of the output
    assert "the input is corrupt" in read_suggested_logs(cluster, text)


def test_snakemake_recipe(cluster: ProcessCluster, workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the commands of the documentation's Snakemake recipe on `SNAKEFILE`."""
    monkeypatch.setenv("PASSWORD", SECRET)
    monkeypatch.setenv("XDG_CACHE_HOME", str(cluster.home))
    (workdir / "go").touch()
    replay_steps(
        [Command(f"export RAFTCTL_CLUSTER={cluster.name}", output=""), *recipe("Snakemake")],
        cluster.home,
        workdir,
    )
    assert (workdir / "sum.txt").exists()
    assert [task["state"] for task in cluster.tasks()] == ["succeeded"] * 3


def test_rule_on_another_machine_finds_the_workflows_tools(cluster: ProcessCluster, workdir: Path) -> None:
    (workdir / "bin").mkdir()
    (workdir / "bin/sort").write_text("#!/bin/sh\necho private")
    (workdir / "bin/sort").chmod(0o700)
    shutil.copy(cluster.join_file, workdir / "remote.join")
    env = {
        **cluster.environment,
        "PATH": f"{workdir}/bin:{cluster.environment['PATH']}",
        "PASSWORD": SECRET,
        "RAFTCTL_JOIN_FILE": str(workdir / "remote.join"),
        "XDG_CACHE_HOME": str(workdir),
        "XDG_STATE_HOME": str(workdir),  # hides the local cluster, whose tasks would inherit everything
    }
    env.pop("RAFTCTL_CLUSTER", None)
    subprocess.run([sys.executable, *SNAKEMAKE, "--", "tool"], cwd=workdir, env=env, check=True)
    assert (workdir / "tool.txt").read_text() == "private\n"


def test_ctrl_c_cancels_workflow(cluster: ProcessCluster, workdir: Path, start: ProgramStarter) -> None:
    snakemake = start(*SNAKEMAKE, "--", "all", "huge")
    wait_started(workdir, count=2)
    wait_until(lambda: "No node can run huge" in snakemake.text(), DEADLINE_S, "a warning")

    snakemake.process.send_signal(signal.SIGINT)
    snakemake.wait(code=1)
    cluster.run("cluster", "wait", "--for", "idle")
    assert [task["state"] for task in cluster.tasks()] == ["cancelled"] * 3  # both parts and "huge"


def test_sweep_survives_failover_and_reports_failed_job(
    cluster: ProcessCluster, workdir: Path, start: ProgramStarter
) -> None:
    sweep = start(*SWEEP, "+lr=1,-1,2,3")
    wait_started(workdir, count=4)

    interrupted = cluster.tasks("--state", "running")[0]
    kill_as_leader(cluster, interrupted)
    (workdir / "go").touch()
    text = sweep.wait(code=1)

    # Only job 1, with the negative rate, fails.
    assert sorted(path.parent.name for path in workdir.glob("runs/*/gpu")) == ["0", "2", "3"]
    assert len(cluster.task(interrupted["task_id"])["attempts"]) == 2
    assert [task["name"] for task in cluster.tasks("--state", "failed")] == ["train#1"]
    assert "ValueError: the rate is negative" in text
    cluster.run("cluster", "start")  # the killed node may have the only replica of the output
    assert "lr=-1" in read_suggested_logs(cluster, text)


def test_sweep_jobs_get_distinct_gpus(cluster: ProcessCluster, workdir: Path, start: ProgramStarter) -> None:
    """Six jobs run concurrently on six GPUs. The concurrency limit "db" is just high enough for that."""
    sweep = start(*SWEEP, "+lr=range(6)", "hydra.launcher.gpus=1", "hydra.launcher.limits={db:6}")
    wait_started(workdir, count=6)
    (workdir / "go").touch()
    sweep.wait(code=0)
    gpus = sorted(path.read_text() for path in workdir.glob("runs/*/gpu"))
    assert gpus == [f"{node} {gpu}" for node in sorted(cluster.nodes()) for gpu in (0, 1)]


def test_sweep_directory_exists_even_if_jobs_run_elsewhere(workdir: Path, start: ProgramStarter) -> None:
    """Optuna's sweeper writes its summary there."""
    (workdir / "train.py").write_text(
        "import hydra\n@hydra.main(version_base=None)\ndef train(config): pass\ntrain()"
    )
    start(*SWEEP, "+lr=1", "hydra.launcher.cwd=private").wait(code=0)
    assert (workdir / "runs").is_dir()


def test_ctrl_c_cancels_sweep(cluster: ProcessCluster, workdir: Path, start: ProgramStarter) -> None:
    """The concurrency limit "db" lets one job run and keeps two queued."""
    sweep = start(*SWEEP, "+lr=1,2,3", "hydra.launcher.limits={db:1}")
    wait_started(workdir, count=1)
    sweep.process.send_signal(signal.SIGINT)
    sweep.wait(code=-signal.SIGINT)
    cluster.run("cluster", "wait", "--for", "idle")
    assert [task["state"] for task in cluster.tasks()] == ["cancelled"] * 3


@pytest.mark.parametrize(
    "option",
    [
        pytest.param("hydra.launcher.mem=8", id="memory without unit"),
        pytest.param("hydra.launcher.gpus=1.5", id="fraction above one GPU"),
        pytest.param("+hydra.launcher.gpu=1", id="unknown option"),
    ],
)
def test_invalid_sweep_option_submits_nothing(
    cluster: ProcessCluster, start: ProgramStarter, option: str
) -> None:
    output = start(*SWEEP, "+lr=1", option).wait(code=1)
    assert "Traceback" not in output
    assert cluster.tasks() == []
