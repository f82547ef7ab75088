"""How the CLI and SDK handle lost or under-replicated blobs and slow transfers."""

from __future__ import annotations

import asyncio
import io
from pathlib import Path

import pytest

from raftctl.client import diagnostics
from raftctl.client.async_client import AsyncClient
from raftctl.client.submission import Submission
from raftctl.cluster.readiness import wait_for_repairs
from raftctl.commands import doctor
from raftd.base.digests import digest_of
from raftd.base.frame_size import MIN_FRAME_BYTES
from raftd.errors import ExitCode
from raftd.pb import admin_pb2
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import DropReplicas
from raftd.scheduler.state.model import BlobRecord
from raftd.spec.records import BlobRef
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.support.waiting import eventually, wait_until

DATA = bytes(1_100_000)  # too large for a pack
DIGEST = digest_of(DATA)
DEADLINE_S = 30.0


@pytest.fixture(autouse=True)
def _data_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))
    Path("data.bin").write_bytes(DATA)


@pytest.fixture
def _no_repairs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.leader.blob_repair.RepairPass.run", lambda *_: asyncio.sleep(0))


def lose_blob(cluster: ThreadedCluster) -> None:
    """Corrupt the only replica of `DATA` and make its node detect it."""
    path = cluster.blob_path(DIGEST)
    blobs = cluster.nodes["n1"].member.blobs
    path.chmod(0o600)
    path.write_bytes(b"x" + DATA[1:])
    record = blobs.directory.record(DIGEST)
    assert record is not None
    assert cluster.run(blobs.pin_replicas([record]))


def test_lost_input_is_reported_until_uploaded_again(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("blob", "put", "data.bin", "--name", "data")
    cli("run", "-d", "--in", "data.bin", "false")
    cluster.finish_task("t1", pb.TASK_STATE_FAILED)
    lose_blob(cluster)

    # Commands report the loss.
    status = cli("status", "--check")
    diagnosis = cli("doctor")
    assert status.code == ExitCode.DEGRADED
    assert diagnosis.code == ExitCode.ERROR
    assert "1 blob lost" in status.out
    assert DIGEST[:12] in diagnosis.out
    assert "used by 'data', t1" in diagnosis.out
    assert cli("status", "-o", "json").json()["lost_blobs"] == 1
    assert "lost" in cli("blob", "list", "data").out
    assert "raftctl blob put" in cli("retry", "t1").err
    assert "(1 lost) (see --allow-missing)" in cli("backup", "a.backup").err
    assert cli("backup", "a.backup", "--allow-missing").code == 0

    # Uploading the file again repairs it.
    cli("blob", "put", "data.bin")
    assert cli("doctor").code == 0
    assert cli("retry", "t1").code == 0


def test_unreadable_input_is_not_reported_as_lost(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("blob", "put", "data.bin")
    path = cluster.blob_path(DIGEST)
    blobs = cluster.nodes["n1"].member.blobs
    cli("run", "-d", "--delay", "1h", "--in", "data.bin", "true")
    backup_path = path.rename("moved")
    path.symlink_to(path)  # opening it fails with ELOOP

    assert "unreadable" in cli("blob", "verify", DIGEST).err

    status = cli("status", "-o", "json").json()
    assert status["unreadable_blobs"] == 1
    assert status["lost_blobs"] == 0
    assert cli("status", "--check").code == ExitCode.DEGRADED
    assert "unreadable on n1; used by t1" in cli("doctor").out
    assert cli("task", "explain", "t1", "-o", "json").json()["unreadable_on"] == ["n1"]
    for result in (cli("backup", "a.backup"), cli("blob", "get", DIGEST, "--timeout", "2s")):
        assert result.code == ExitCode.UNAVAILABLE
        assert "unreadable" in result.err

    # The cluster recovers once the file is readable again.
    backup_path.replace(path)
    cluster.run(blobs.reinstate([BlobRecord(BlobRef(DIGEST, len(DATA)), ("n1",))]))
    assert cli("status", "--check").code == 0


async def test_only_operators_see_lost_blob_digests(cluster: ThreadedCluster) -> None:
    cluster.put_blob(DATA)
    lose_blob(cluster)
    async with AsyncClient(cluster.invite("ann", "submitter")) as client:
        findings = await doctor._list_unavailable_blobs(client, await diagnostics.cluster_view(client))
    assert [finding.code for finding in findings] == ["check_failed"]
    assert DIGEST[:12] not in repr(findings)


@pytest.mark.usefixtures("_no_repairs")
@pytest.mark.cluster(size=3)
def test_under_replicated_blob_is_an_error(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftctl.cluster.readiness.REPAIR_TIMEOUT_S", 0.0)
    cluster.put_blob(b"fully replicated")
    cluster.propose(DropReplicas("n1", (cluster.put_blob(DATA),)))
    assert "error    1 under-replicated blob" in cli("doctor").out
    assert cli("blob", "list", "--under-replicated", "-q").out.split() == [DIGEST]


@pytest.mark.cluster(size=3)
async def test_health_check_waits_for_ongoing_repair(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftctl.cluster.readiness.REPAIR_TIMEOUT_S", DEADLINE_S)
    cluster.propose(DropReplicas("n1", (cluster.put_blob(DATA),)))
    async with AsyncClient(cluster.endpoints) as client:
        view = await wait_for_repairs(lambda: diagnostics.cluster_view(client))
    assert view.status.under_replicated_blobs == 0


@pytest.mark.parametrize("is_file", [False, True])
def test_lost_result_is_reported_until_purged(
    cli: CliRunner, cluster: ThreadedCluster, is_file: bool
) -> None:
    cli("run", "-d", "--out", "out", "true")
    cluster.finish_task("t1", blob=None if is_file else DATA, files={"out": DATA if is_file else b"intact"})
    lose_blob(cluster)

    result = cli("run", "-d", "--in", "t1:out", "true") if is_file else cli("result", "t1")
    assert "is lost" in result.err
    assert "resubmit" in result.err

    cli("task", "purge", "t1")
    cli("blob", "remove", DIGEST)
    assert cli("doctor").code == 0


@pytest.mark.usefixtures("_no_repairs")
def test_task_with_lost_payload_cannot_be_retried(cli: CliRunner, cluster: ThreadedCluster) -> None:
    Path("input").write_bytes(DATA[:20_000])
    cli("run", "-d", "--stdin", "input", "false")
    cluster.finish_task("t1", pb.TASK_STATE_FAILED)
    cluster.propose(DropReplicas("n1", (digest_of(DATA[:20_000]),)))
    assert "input is lost" in cli("retry", "t1").err


@pytest.mark.usefixtures("_no_repairs")
async def test_lost_runtime_env_is_uploaded_again(cluster: ThreadedCluster) -> None:
    async def submit_and_lose_blobs(client: AsyncClient, task_count: int) -> None:
        await client.submit(Submission("shell", ("true",)))
        client.call(len, DATA)
        await eventually(lambda: len(cluster.tasks) == task_count, DEADLINE_S, "the call is accepted")
        assert cluster.spec("t1").files
        cluster.propose(DropReplicas("n1", tuple(cluster.blobs)))

    cluster.register("prod")
    async with AsyncClient("prod") as client:
        for task_count in (2, 4):
            await submit_and_lose_blobs(client, task_count)


async def test_uploads_are_renewed_until_they_are_submitted(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftctl.client.blobs.keepalive.RENEW_INTERVAL_S", 0.01)
    async with AsyncClient(cluster.endpoints) as client:
        files = await client.upload_files("data.bin")
        await eventually(lambda: cluster.rpc_count("BlobRecord") >= 3, DEADLINE_S, "renewals")
        await client.submit(Submission("noop", files=files))
        assert client._connection.keepalive._renewal_task is not None
        await eventually(client._connection.keepalive._renewal_task.done, DEADLINE_S, "the renewals stop")


async def test_stored_blob_is_renewed_during_slow_upload(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftctl.client.blobs.keepalive.RENEW_INTERVAL_S", 0.01)

    def is_renewed() -> bool:
        return any(request.blob.digest == DIGEST for request in cluster.requests("BlobRecord"))

    async with AsyncClient(cluster.endpoints) as client:
        uploader = client._connection.blobs
        await uploader.store({DIGEST: DATA})
        cluster.nodes["n1"].requests["BlobRecord"].clear()

        # The next upload blocks until the first blob has been renewed.
        monkeypatch.setattr(
            uploader, "_put_hashed", lambda *_: eventually(is_renewed, DEADLINE_S, "a renewal")
        )
        await uploader.store({DIGEST: DATA, digest_of(b"slow"): b"slow"})


def test_explain_shows_result_upload_progress(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent_and_total_bytes = (50, 200)
    monkeypatch.setattr("raftd.blobs.cluster.ClusterBlobs.upload_progress", lambda *_: sent_and_total_bytes)
    cluster.start_worker("w1")
    cluster.submit()
    cluster.start_task("t1", on="w1")
    # Force a heartbeat, because these nodes rarely send one.
    cluster.call(cluster.nodes["w1"].serving.executor.attach.on_progress)
    wait_until(
        lambda: "storing a result: 25% sent" in cli("task", "explain", "t1").out, DEADLINE_S, "a heartbeat"
    )


async def test_backup_stream_starts_with_small_frames(cluster: ThreadedCluster) -> None:
    cluster.put_blob(DATA)
    async with AsyncClient(cluster.endpoints) as client:
        responses = client._router.download(
            cluster.nodes["n1"].address,
            lambda stubs: stubs.backups.Backup,
            admin_pb2.BackupRequest(),
            DEADLINE_S,
        )
        sizes = [len(response.data) async for response in responses if response.data]
    assert sizes[0] == MIN_FRAME_BYTES
