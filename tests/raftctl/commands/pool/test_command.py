"""``raftctl pool``: the autoscaling core, and the command against a fake batch engine."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import grpc
import pytest
from msgspec.structs import replace

from raftctl.client.models import NodeRow
from raftctl.commands.pool import engines
from raftctl.commands.pool.core import Plan, Pool
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import Failure
from tests.raftctl.harness.shell import CommandResult, Shell

WAITS, RUNS = True, False


def worker(ticket: str = "", *, free: int = 0, pool: str = "cpu") -> NodeRow:
    labels = {"pool": pool, "ticket": ticket}
    return NodeRow("w", "1", "worker", "", "up", "ready", "", None, 1, 4, free, ("shell",), 0, True, labels)


def make_pool(*nodes: NodeRow, most: int = 10) -> Pool:
    pool = Pool("cpu", most, poll_interval_s=10)
    pool.observe_nodes(nodes, 0)
    return pool


@pytest.mark.parametrize(
    ("listed", "nodes", "missing", "plan"),
    [
        ({}, [], 2, Plan(2)),
        ({"1": WAITS, "2": RUNS}, [], 2, Plan()),  # their workers are still to come
        ({"1": RUNS}, [worker()], 2, Plan(2)),
        ({"1": RUNS}, [worker(pool="other")], 2, Plan(1)),
        ({"1": RUNS}, [worker(free=4)], 1, Plan()),  # it is idle, so the task does not suit it
        ({"1": RUNS}, [replace(worker(free=4), restart_required=True)], 1, Plan(1)),
        ({"1": WAITS}, [], 30, Plan(3)),
        (dict.fromkeys("123456789", RUNS), [], 30, Plan(1)),
        ({}, [worker()] * 10, 30, Plan()),  # the list is wrong
        ({"1": WAITS, "2": RUNS}, [], 0, Plan(cancel=("1",))),
        ({"1": WAITS, "2": RUNS}, [worker()], 0, Plan(cancel=("1",))),
        ({"1": WAITS}, [worker()], 0, Plan()),  # it has just started, and the list is behind
        # Its task waits for another task. It has left its slot, but keeps the GPU or the memory that this one needs.
        ({"1": RUNS}, [replace(worker(free=4), gpus=1)], 1, Plan(1)),
        ({"1": RUNS}, [replace(worker(free=4), memory_mib=9, memory_free_mib=1)], 1, Plan(1)),
    ],
)
def test_a_new_pool_asks_only_for_what_is_missing(
    listed: dict[str, bool], nodes: list[NodeRow], missing: int, plan: Plan
) -> None:
    assert make_pool(*nodes).plan(listed, missing) == plan


def test_worker_that_required_a_restart_is_no_failed_allocation() -> None:
    pool = make_pool()
    pool.record_submitted("1", "ticket")
    pool.observe_nodes([replace(worker("ticket", free=4), restart_required=True)], 10)
    pool.plan({}, 1)
    assert not pool.failed


def test_a_pool_gives_up_after_three_allocations_in_a_row_without_a_worker() -> None:
    pool = make_pool()
    for allocation in "12345":
        pool.record_submitted(allocation, f"ticket-{allocation}")
        if allocation == "3":
            pool.observe_nodes([replace(worker("ticket-3"), health="lost")], 10)
        assert pool.plan({}, 1) == Plan(1)
    pool.record_submitted("6", "ticket-6")
    assert pool.plan({"7": WAITS}, 5) == Plan(cancel=("7",))
    assert (pool.should_abort, [*pool.failed]) == (True, ["4", "5", "6"])


@pytest.mark.parametrize(
    ("free", "waiting_later", "should_abort"),
    [(4, {"t1", "t2"}, True), (3, {"t1"}, False), (4, {"t2"}, False)],
)
def test_a_pool_gives_up_if_its_workers_stay_idle_while_their_task_waits(
    free: int, waiting_later: set[str], should_abort: bool
) -> None:
    pool = make_pool()
    for allocation in "123":
        assert pool.plan({}, 1, {"t1"}) == Plan(1)
        pool.record_submitted(allocation, allocation)
        pool.observe_nodes([worker(allocation, free=free)], 0)
        pool.plan({allocation: RUNS}, 1, waiting_later)
        pool.observe_nodes([], 0)
    pool.plan({}, 1, {"t1"})
    assert pool.should_abort == should_abort


def test_allocations_that_were_cancelled_or_not_watched_have_not_failed() -> None:
    pool = make_pool()
    pool.record_submitted("1", "a")
    pool.record_cancelled("1")
    pool.plan({}, 0)
    pool.record_submitted("2", "b")
    pool.observe_nodes([], 3600)
    pool.plan({}, 0)
    assert not pool.failed


@pytest.mark.parametrize(
    ("options", "minutes"),
    [
        ("--time=8:00:00", 480),
        ("-p main -t 90", 90),
        ("--time 1-12", 2160),
        ("-t5 --time=2:30", 2.5),
        ("--time-min=5 --time=UNLIMITED", 0),
    ],
)
def test_the_time_limit_is_read_from_the_options_of_sbatch(options: str, minutes: float) -> None:
    assert engines.parse_slurm_time_ms(options.split()) == minutes * 60_000


class Engine:
    """A fake batch engine. The file `queue` is its queue, and `script-ID` holds each submitted script."""

    SUBMIT = (
        'n=$(($(ls | grep -c script-) + 1)); cat >script-$n; env >env; echo "$n PENDING" >>queue; echo $n'
    )

    def __init__(self, shell: Shell, cluster: ThreadedCluster) -> None:
        self._shell, self._cluster = shell, cluster
        Path("queue").touch()

    def run(
        self, *words: str, rounds: int = 3, submit: str = SUBMIT, list_: str = "cat queue"
    ) -> CommandResult:
        """Run the pool for this many rounds, then stop it by rejecting its requests."""
        node, last = self._cluster.nodes["n1"], self._cluster.rpc_count("GetDemand") + rounds

        def count(_: object) -> None:
            if self._cluster.rpc_count("GetDemand") == last:
                node.failures["GetDemand"].append(
                    Failure("permission_denied", "enough", grpc.StatusCode.PERMISSION_DENIED)
                )

        node.response_hooks["GetDemand"] = count
        commands = ("--submit", submit, "--list", list_, "--cancel", "echo >>cancelled {id}; : >queue")
        return self._shell("pool", "slurm", "cpu", "--max", "9", "--interval", "1ms", *commands, *words)

    @property
    def submitted(self) -> int:
        return len([*Path().glob("script-*")])


@pytest.fixture
def engine(shell: Shell, cluster: ThreadedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Engine:
    (tmp_path / "a b").mkdir()
    monkeypatch.chdir(tmp_path / "a b")
    return Engine(shell, cluster)


def test_a_restart_asks_for_nothing_twice_and_cancels_what_is_not_needed(
    engine: Engine, cluster: ThreadedCluster, shell: Shell
) -> None:
    cluster.submit(5)
    for _ in range(2):
        assert "enough" in engine.run("--slots", "4").err
        assert engine.submitted == 2
    shell("cancel", *cluster.tasks)
    engine.run("--slots", "4")
    assert Path("cancelled").read_text().split() == ["1", "2"]


def test_tasks_that_no_worker_could_run_ask_for_nothing(engine: Engine, cluster: ThreadedCluster) -> None:
    cluster.submit(require=(("zone", "b"),))
    cluster.submit(slots=2)
    cluster.submit(run_timeout_ms=3_600_000)
    assert engine.run("--label", "zone=a", "--", "--time=60").err.count("t1") == 1
    assert engine.submitted == 0


def test_workers_get_the_options_but_nothing_of_the_pools_own(
    engine: Engine, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.submit()
    assert engine.run("--worker-file", cluster.write_join_file(Path("n1.join"))).code == 2
    own = [
        "RAFTD_TASK_ID",
        "OMP_NUM_THREADS",
        "CUDA_VISIBLE_DEVICES",
        "SLURM_MEM_PER_NODE",
        "SQUEUE_PARTITION",
    ]
    for name in (*own, "SLURM_CONF"):
        monkeypatch.setenv(name, "1")
    engine.run("--mem", "2G", "--gpus", "2", "--label", "a=b c", "--time-limit", "1h", rounds=1)
    script = Path("script-1").read_text()
    for part in (
        "--job-name=raft-cpu ",  # also if --submit is a wrapper of sbatch
        "--mem=2048M",
        "gpu:2",
        "--time=60",
        "mem=2G",
        "'a=b c'",
        "--time-limit 3600s",
        "timeout 300s",
    ):
        assert part in script
    assert f"'{Path('workers.join').absolute()}'" in script
    passed = {line.partition("=")[0] for line in Path("env").read_text().splitlines()}
    assert "SLURM_CONF" in passed
    assert not [name for name in passed if name in own or name.startswith("RAFT")]


@pytest.mark.parametrize("reader", [[], ["sh"]], ids=["its first line", "sh"])
def test_a_worker_gets_only_usual_and_named_variables_and_those_of_its_job(
    engine: Engine, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, reader: list[str]
) -> None:
    secrets = ["AWS_SECRET_ACCESS_KEY", "DATABASE_URL", "SLURM_JWT", "LC_TOKEN", "a.b", "-i", "it's $(odd)"]
    kept = {"SLURM_CONF": "/etc/s", "MODULEPATH": "/m", "LC_TIME": "C", "HF_HOME": "/h", "HF_TOKEN": "named"}
    of_job = {"SLURM_JOB_ID": "8", "CUDA_VISIBLE_DEVICES": "1", "SET_BY_PROLOG": "x"}
    functions = {"BASH_FUNC_login%%": "() { echo hunter2; }", "BASH_FUNC_module%%": "() { :; }"}
    of_own_job = {"SLURM_JOB_ID": "7", "CUDA_VISIBLE_DEVICES": "0"}
    for name, value in (dict.fromkeys(secrets, "hunter2") | kept | functions | of_own_job).items():
        monkeypatch.setenv(name, value)
    Path("python").symlink_to(sys.executable)  # its path may have blanks, which "#!" does not allow
    Path("raftd").write_text(
        "#!./python\nimport json, os\nprint(json.dumps([os.getppid(), dict(os.environ)]))"
    )
    monkeypatch.setattr(sys, "executable", str(Path("python").absolute()))  # the script finds raftd beside it
    cluster.submit()
    engine.run("--inherit-env", "HF_*", rounds=1)
    assert "AWS_SECRET_ACCESS_KEY=hunter2" in Path("env").read_text(), "the engine's command has it"
    assert "hunter2" not in Path("script-1").read_text()

    for file in ("raftd", "script-1"):
        Path(file).chmod(0o755)
    printed = subprocess.check_output([*reader, "./script-1"], env=os.environ | of_job, text=True)
    parent, variables = json.loads(printed)
    assert "hunter2" not in printed
    assert variables.items() >= (kept | of_job | {"HOME": os.environ["HOME"]}).items()
    assert reader or "BASH_FUNC_module%%" in variables
    assert parent == os.getpid(), "no shell is left that has the secrets"


def test_a_variable_that_sbatch_should_export_is_not_removed_silently(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATA", "/data")
    export = ("--dry-run", "--", "--export=ALL,NEW=1,DATA")
    assert "--inherit-env DATA" in engine.run(*export).err
    assert engine.run("--inherit-env", "DATA", *export).code == 0


def test_other_jobs_with_the_name_of_the_pool_are_not_cancelled(engine: Engine) -> None:
    Path("queue").write_text("1 cpu PENDING\n2 raft-cpu PENDING\n")
    engine.run(list_="awk '$2 == \"{name}\"' queue", rounds=1)
    assert Path("cancelled").read_text().split() == ["2"]


def test_after_a_failure_the_pool_waits_twice_as_long_and_a_failed_list_is_not_empty(
    engine: Engine, cluster: ThreadedCluster
) -> None:
    cluster.submit()
    Path("queue").write_text("7 PENDING\n")
    fails_thrice = (
        "{ echo >>tries; [ $(wc -l <tries) -gt 3 ] || { echo no answer >&2; exit 1; }; cat queue; } | cat"
    )
    ran = engine.run(list_=fails_thrice)
    assert re.findall(r": no answer; .* in (\d+)ms", ran.err) == ["2", "4", "8"]
    assert engine.submitted == 0
    Path("queue").write_text("")
    assert re.findall(r": full; .* in (\d+)ms", engine.run(submit="echo full; false").err) == ["2", "4", "8"]


def test_a_command_that_hangs_is_ended(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engines, "COMMAND_TIMEOUT_S", 0.01)
    assert "timed out" in engine.run("--dry-run", list_="sleep 1000 | cat").err


def test_the_pool_ends_with_the_error_of_workers_that_never_join(
    engine: Engine, cluster: ThreadedCluster
) -> None:
    cluster.submit()
    Path("raft-cpu-3.out").write_text("error: the invitation has expired\n")
    ran = engine.run(list_="true", rounds=9)
    assert (ran.code, engine.submitted) == (1, 3)
    assert "the invitation has expired" in ran.err
    assert "cpu-3.out" in ran.err


def test_without_the_output_of_workers_a_shared_directory_is_suggested(
    engine: Engine, cluster: ThreadedCluster
) -> None:
    cluster.submit()
    assert "try: start the pool in a shared directory" in engine.run(list_="true", rounds=9).err


@pytest.mark.usefixtures("engine")
def test_the_engine_checks_the_options_before_anything_is_submitted(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.submit(2)
    Path("kubectl").write_text(
        '#!/bin/sh\ncase "$*" in *get*) ;; -n\\ a*--dry-run=server) ;; *) echo no namespace >&2; exit 1;; esac'
    )
    Path("kubectl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{Path.cwd()}:{os.environ['PATH']}")
    pool = ("pool", "kubernetes", "cpu", "--max", "5", "--image", "raft")
    planned = shell(*pool, "--dry-run", "-o", "json", "--", "-n", "a").value
    assert planned["submit"] == 2
    assert json.loads(planned["input"])["spec"]["template"]["spec"]["securityContext"]["runAsNonRoot"]
    refused = shell(*pool, "--", "-n", "b")
    assert (refused.code, "no namespace" in refused.err) == (2, True)


@pytest.mark.parametrize(
    "line",
    [
        "slurm cpu --max 0",
        "slurm cpu --max 1 --list no-such-program",
        "slurm cpu --max 1 --mem 8",
        "slurm cpu --max 1 --idle-timeout 0",
        "slurm cpu --max 1 --label pool=x",
        "slurm cpu --max 1 --list true --submit true --dry-run --inherit-env NO_SUCH_VARIABLE",
        "kubernetes cpu --max 1 --image raft --inherit-env HOME",
        "slurm a;b --max 1",
        "kubernetes cpu --max 1",
        "pbs cpu --max 1",
    ],
)
def test_bad_input_is_refused(shell: Shell, line: str) -> None:
    ran = shell("pool", *line.split())
    assert ran.code in (1, 2)
    assert "try:" in ran.err


def test_a_pool_learns_its_python_if_all_its_workers_have_the_same() -> None:
    old, new = [replace(worker(), labels={"pool": "cpu", "python": one}) for one in ("3.11", "3.12")]
    assert make_pool(new, new).labels == {"python": "3.12"}
    assert make_pool(old, new).labels == {}
