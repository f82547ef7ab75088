"""``raftctl pool``: the autoscaling core, and the command against a fake batch engine."""

import json
import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import grpc
import pytest
from msgspec.structs import replace

from raftctl.client.models import NodeRow
from raftctl.commands.pool import engines
from raftctl.commands.pool.core import MAX_FAILURES, MAX_PENDING, Plan, Pool
from raftd.errors import ExitCode
from tests.raftctl.harness.cli_runner import CliRunner, CommandResult
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import Failure

# Allocation states in the engine's listing.
PENDING = True
RUNNING = False


def make_worker(ticket: str = "", *, free: int = 0, pool: str = "cpu") -> NodeRow:
    labels = {"pool": pool, "ticket": ticket}
    return NodeRow(
        name="w",
        store_id="1",
        role="worker",
        raft_role="",
        health="up",
        eligibility="ready",
        address="",
        pid=None,
        incarnation=1,
        slots=4,
        slots_free=free,
        kinds=("shell",),
        since_contact_ms=0,
        reachable=True,
        labels=labels,
    )


def make_pool(*nodes: NodeRow, max_workers: int = 10) -> Pool:
    pool = Pool("cpu", max_workers, poll_interval_s=10)
    pool.observe_nodes(nodes, now_s=0)
    return pool


@pytest.mark.parametrize(
    ("allocations", "nodes", "missing", "plan"),
    [
        pytest.param({}, [], 2, Plan(submit=2), id="empty pool"),
        pytest.param({"1": PENDING, "2": RUNNING}, [], 2, Plan(), id="workers have not joined yet"),
        pytest.param({"1": RUNNING}, [make_worker()], 2, Plan(submit=2), id="busy worker"),
        pytest.param(
            {"1": RUNNING}, [make_worker(pool="other")], 2, Plan(submit=1), id="worker of another pool"
        ),
        pytest.param({"1": RUNNING}, [make_worker(free=4)], 1, Plan(), id="task does not fit idle worker"),
        pytest.param(
            {"1": RUNNING},
            [replace(make_worker(free=4), restart_required=True)],
            1,
            Plan(submit=1),
            id="idle worker needs restart",
        ),
        pytest.param({"1": PENDING}, [], 30, Plan(submit=MAX_PENDING - 1), id="pending limit"),
        pytest.param(dict.fromkeys("123456789", RUNNING), [], 30, Plan(submit=1), id="pool size limit"),
        pytest.param({}, [make_worker()] * 10, 30, Plan(), id="listing omits running workers"),
        pytest.param(
            {"1": PENDING, "2": RUNNING}, [], 0, Plan(cancel=("1",)), id="no demand before worker joins"
        ),
        pytest.param(
            {"1": PENDING, "2": RUNNING},
            [make_worker()],
            0,
            Plan(cancel=("1",)),
            id="no demand after worker joins",
        ),
        pytest.param({"1": PENDING}, [make_worker()], 0, Plan(), id="stale listing"),
        # A task blocked on a child has released its slot, but still holds the GPU or the memory.
        pytest.param(
            {"1": RUNNING}, [replace(make_worker(free=4), gpus=1)], 1, Plan(submit=1), id="GPU in use"
        ),
        pytest.param(
            {"1": RUNNING},
            [replace(make_worker(free=4), memory_mib=9, memory_free_mib=1)],
            1,
            Plan(submit=1),
            id="memory in use",
        ),
    ],
)
def test_plan_requests_only_missing_capacity(
    allocations: dict[str, bool], nodes: list[NodeRow], missing: int, plan: Plan
) -> None:
    assert make_pool(*nodes).plan(allocations, missing) == plan


def test_worker_needing_restart_is_not_a_failed_allocation() -> None:
    pool = make_pool()
    pool.record_submitted("1", ticket="ticket")
    pool.observe_nodes([replace(make_worker("ticket", free=4), restart_required=True)], now_s=10)
    pool.plan(allocations={}, demand=1)
    assert not pool.failed


def test_pool_aborts_after_three_consecutive_failed_allocations() -> None:
    pool = make_pool()
    for allocation in ("1", "2", "3", "4", "5"):
        pool.record_submitted(allocation, f"ticket-{allocation}")
        if allocation == "3":  # its worker joins, which resets the failure count
            pool.observe_nodes([replace(make_worker("ticket-3"), health="lost")], now_s=10)
        assert pool.plan(allocations={}, demand=1) == Plan(submit=1)

    pool.record_submitted("6", ticket="ticket-6")
    assert pool.plan(allocations={"7": PENDING}, demand=5) == Plan(cancel=("7",))
    assert pool.should_abort
    assert list(pool.failed) == ["4", "5", "6"]


@pytest.mark.parametrize(
    ("free", "waiting_later", "should_abort"),
    [
        pytest.param(4, {"t1", "t2"}, True, id="idle while the task waits"),
        pytest.param(3, {"t1"}, False, id="worker is in use"),
        pytest.param(4, {"t2"}, False, id="another task waits"),
    ],
)
def test_pool_aborts_if_workers_idle_while_task_is_pending(
    free: int, waiting_later: set[str], should_abort: bool
) -> None:
    pool = make_pool()
    for allocation in ("1", "2", "3"):
        assert pool.plan(allocations={}, demand=1, task_ids={"t1"}) == Plan(submit=1)
        pool.record_submitted(allocation, allocation)
        pool.observe_nodes([make_worker(allocation, free=free)], now_s=0)
        pool.plan(allocations={allocation: RUNNING}, demand=1, task_ids=waiting_later)
        pool.observe_nodes([], now_s=0)
    pool.plan(allocations={}, demand=1, task_ids={"t1"})
    assert pool.should_abort == should_abort


def test_cancelled_or_unobserved_allocations_are_not_failures() -> None:
    pool = make_pool()
    pool.record_submitted("1", ticket="a")
    pool.record_cancelled("1")
    pool.plan(allocations={}, demand=0)

    # After a long gap between polls, a worker may have come and gone unobserved.
    pool.record_submitted("2", ticket="b")
    pool.observe_nodes([], now_s=3600)
    pool.plan(allocations={}, demand=0)
    assert not pool.failed


@pytest.mark.parametrize(
    ("options", "minutes"),
    [
        ("--time=8:00:00", 8 * 60),
        ("-p main -t 90", 90),
        ("--time 1-12", (24 + 12) * 60),
        ("-t5 --time=2:30", 2.5),
        ("--time-min=5 --time=UNLIMITED", 0),
    ],
)
def test_time_limit_is_parsed_from_sbatch_options(options: str, minutes: float) -> None:
    assert engines.parse_slurm_time_ms(options.split()) == minutes * 60_000


class FakeEngine:
    """A fake batch engine. The file `queue` is its queue, and `script-ID` holds each submitted script."""

    SUBMIT = (
        "n=$(($(ls | grep -c script-) + 1)); "  # the next allocation id
        "cat >script-$n; "
        "env >env; "
        'echo "$n PENDING" >>queue; '
        "echo $n"
    )

    def __init__(self, cli: CliRunner, cluster: ThreadedCluster) -> None:
        self._cli = cli
        self._cluster = cluster
        Path("queue").touch()

    def run(
        self, *argv: str, rounds: int = 3, submit: str = SUBMIT, list_command: str = "cat queue"
    ) -> CommandResult:
        """Run the pool for this many rounds, then stop it by rejecting its requests."""
        node = self._cluster.nodes["n1"]
        last_round = self._cluster.rpc_count("GetDemand") + rounds

        def stop_after_last_round(_: object) -> None:
            if self._cluster.rpc_count("GetDemand") == last_round:
                node.failures["GetDemand"].append(
                    Failure("permission_denied", "stopped by test", grpc.StatusCode.PERMISSION_DENIED)
                )

        node.response_hooks["GetDemand"] = stop_after_last_round
        commands = ("--submit", submit, "--list", list_command, "--cancel", "echo >>cancelled {id}; : >queue")
        return self._cli("pool", "slurm", "cpu", "--max", "9", "--interval", "1ms", *commands, *argv)

    @property
    def submit_count(self) -> int:
        return len([*Path().glob("script-*")])


@pytest.fixture
def engine(
    cli: CliRunner, cluster: ThreadedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> FakeEngine:
    (tmp_path / "a b").mkdir()
    monkeypatch.chdir(tmp_path / "a b")
    return FakeEngine(cli, cluster)


def test_restarted_pool_adopts_allocations_and_cancels_surplus(
    engine: FakeEngine, cluster: ThreadedCluster, cli: CliRunner
) -> None:
    cluster.submit(count=5)

    # Five tasks need two workers with four slots. The second run submits no more.
    for _ in range(2):
        assert "stopped by test" in engine.run("--slots", "4").err
        assert engine.submit_count == 2

    cli("cancel", *cluster.tasks)
    engine.run("--slots", "4")
    assert Path("cancelled").read_text().split() == ["1", "2"]


def test_unsatisfiable_tasks_request_no_allocation(engine: FakeEngine, cluster: ThreadedCluster) -> None:
    cluster.submit(require=(("zone", "b"),))
    cluster.submit(slots=2)
    cluster.submit(run_timeout_ms=3_600_000)

    result = engine.run("--label", "zone=a", "--", "--time=60")

    assert result.err.count("t1") == 1
    assert engine.submit_count == 0


def test_worker_script_has_options_but_no_pool_variables(
    engine: FakeEngine, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.submit()

    # A member's join file must not be given to workers.
    assert engine.run("--worker-file", cluster.write_join_file(Path("n1.join"))).code == ExitCode.USAGE

    pool_variables = [
        "RAFTD_TASK_ID",
        "OMP_NUM_THREADS",
        "CUDA_VISIBLE_DEVICES",
        "SLURM_MEM_PER_NODE",
        "SQUEUE_PARTITION",
    ]
    for name in (*pool_variables, "SLURM_CONF"):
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

    inherited_names = {line.partition("=")[0] for line in Path("env").read_text().splitlines()}
    assert "SLURM_CONF" in inherited_names
    assert not [name for name in inherited_names if name in pool_variables or name.startswith("RAFT")]


@pytest.mark.parametrize("interpreter", [[], ["sh"]], ids=["shebang", "sh"])
def test_worker_environment_excludes_secrets(
    engine: FakeEngine, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, interpreter: list[str]
) -> None:
    secrets = ["AWS_SECRET_ACCESS_KEY", "DATABASE_URL", "SLURM_JWT", "LC_TOKEN", "a.b", "-i", "it's $(odd)"]
    allowed_env = {
        "SLURM_CONF": "/etc/s",
        "MODULEPATH": "/m",
        "LC_TIME": "C",
        "HF_HOME": "/h",
        "HF_TOKEN": "named",
    }
    job_env = {"SLURM_JOB_ID": "8", "CUDA_VISIBLE_DEVICES": "1", "SET_BY_PROLOG": "x"}
    functions = {"BASH_FUNC_login%%": "() { echo hunter2; }", "BASH_FUNC_module%%": "() { :; }"}
    pool_job_env = {"SLURM_JOB_ID": "7", "CUDA_VISIBLE_DEVICES": "0"}
    for name, value in (dict.fromkeys(secrets, "hunter2") | allowed_env | functions | pool_job_env).items():
        monkeypatch.setenv(name, value)

    Path("python").symlink_to(sys.executable)  # a shebang path cannot contain spaces
    fake_raftd = """\
        #!./python
        import json, os
        print(json.dumps([os.getppid(), dict(os.environ)]))
    """
    Path("raftd").write_text(textwrap.dedent(fake_raftd))
    monkeypatch.setattr(sys, "executable", str(Path("python").absolute()))  # the script finds raftd beside it

    cluster.submit()
    engine.run("--inherit-env", "HF_*", rounds=1)
    assert "AWS_SECRET_ACCESS_KEY=hunter2" in Path("env").read_text()  # the submit command keeps secrets
    assert "hunter2" not in Path("script-1").read_text()

    # Run the script as the batch engine would.
    for file in ("raftd", "script-1"):
        Path(file).chmod(0o755)
    stdout = subprocess.check_output([*interpreter, "./script-1"], env=os.environ | job_env, text=True)
    parent_pid, variables = json.loads(stdout)
    assert "hunter2" not in stdout
    assert variables.items() >= (allowed_env | job_env | {"HOME": os.environ["HOME"]}).items()
    if not interpreter:
        assert "BASH_FUNC_module%%" in variables
    assert parent_pid == os.getpid()  # no parent shell may retain the secrets


def test_sbatch_export_requires_inherit_env(engine: FakeEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATA", "/data")
    export = ("--dry-run", "--", "--export=ALL,NEW=1,DATA")
    assert "--inherit-env DATA" in engine.run(*export).err
    assert engine.run("--inherit-env", "DATA", *export).code == 0


def test_unrelated_jobs_with_pool_name_are_not_cancelled(engine: FakeEngine) -> None:
    Path("queue").write_text("1 cpu PENDING\n2 raft-cpu PENDING\n")
    engine.run(list_command="awk '$2 == \"{name}\"' queue", rounds=1)
    assert Path("cancelled").read_text().split() == ["2"]


def test_engine_failures_back_off_exponentially(engine: FakeEngine, cluster: ThreadedCluster) -> None:
    cluster.submit()
    Path("queue").write_text("7 PENDING\n")
    fail_three_times = """
        echo >>tries
        if [ $(wc -l <tries) -le 3 ]; then
            echo no response >&2
            exit 1
        fi
        cat queue
    """
    Path("list.sh").write_text(textwrap.dedent(fail_three_times))
    flaky_list = "sh list.sh | cat"  # the pipeline must not hide the failure

    result = engine.run(list_command=flaky_list)
    assert re.findall(r": no response; .* in (\d+)ms", result.err) == ["2", "4", "8"]
    assert engine.submit_count == 0, "a failed listing must not count as empty"

    # Failed submissions back off in the same way.
    Path("queue").write_text("")
    result = engine.run(submit="echo full; false")
    assert re.findall(r": full; .* in (\d+)ms", result.err) == ["2", "4", "8"]


def test_hanging_engine_command_times_out(engine: FakeEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engines, "COMMAND_TIMEOUT_S", 0.01)
    assert "timed out" in engine.run("--dry-run", list_command="sleep 1000 | cat").err


def test_pool_reports_error_of_workers_that_never_join(engine: FakeEngine, cluster: ThreadedCluster) -> None:
    cluster.submit()
    Path("raft-cpu-3.out").write_text("error: the invitation has expired\n")
    result = engine.run(list_command="true", rounds=9)
    assert result.code == ExitCode.ERROR
    assert engine.submit_count == MAX_FAILURES
    assert "the invitation has expired" in result.err
    assert "cpu-3.out" in result.err


def test_missing_worker_output_suggests_shared_directory(
    engine: FakeEngine, cluster: ThreadedCluster
) -> None:
    cluster.submit()
    assert "try: start the pool in a shared directory" in engine.run(list_command="true", rounds=9).err


@pytest.mark.usefixtures("engine")
def test_engine_validates_options_before_submitting(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.submit(count=2)
    fake_kubectl = """\
        #!/bin/sh
        case "$*" in
            *get*) ;;
            "-n a"*--dry-run=server) ;;
            *) echo no namespace >&2; exit 1 ;;
        esac
    """
    Path("kubectl").write_text(textwrap.dedent(fake_kubectl))
    Path("kubectl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{Path.cwd()}:{os.environ['PATH']}")
    argv = ("pool", "kubernetes", "cpu", "--max", "5", "--image", "raft")

    plan = cli(*argv, "--dry-run", "-o", "json", "--", "-n", "a").json()
    assert plan["submit"] == 2
    pod_spec = json.loads(plan["input"])["spec"]["template"]["spec"]
    assert pod_spec["securityContext"]["runAsNonRoot"]

    result = cli(*argv, "--", "-n", "b")
    assert result.code == ExitCode.USAGE
    assert "no namespace" in result.err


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
def test_invalid_options_are_rejected(cli: CliRunner, line: str) -> None:
    result = cli("pool", *line.split())
    assert result.code in (ExitCode.ERROR, ExitCode.USAGE)
    assert "try:" in result.err


def test_pool_infers_python_version_if_workers_agree() -> None:
    old, new = [
        replace(make_worker(), labels={"pool": "cpu", "python": version}) for version in ("3.11", "3.12")
    ]
    assert make_pool(new, new).labels == {"python": "3.12"}
    assert make_pool(old, new).labels == {}
