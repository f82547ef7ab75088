"""The lifetime of a Dask graph's stored values. These tests play Dask's part."""

import asyncio
from collections.abc import Iterator

import pytest

from raftctl import RaftExecutor
from raftctl.backends.dask.dask_references import MAX_PINNED_FILES, GraphReferences, pin_inputs
from raftd.base.digests import digest_of
from raftd.calls.wrappers.dask_values import StoredValue
from raftd.errors import BlobNotFound
from raftd.tasks.failure import InputError
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.support.waiting import wait_until

DATA = b"value"
STORED = StoredValue(digest_of(DATA), (len(DATA),))


def create_references(executor: RaftExecutor) -> GraphReferences:
    client = executor._cluster_client
    return GraphReferences(client._connection.keepalive, client._thread, set())


@pytest.fixture
def executor(cluster: ThreadedCluster) -> Iterator[RaftExecutor]:
    with RaftExecutor(cluster=cluster.endpoints) as executor:
        yield executor


@pytest.fixture
def references(executor: RaftExecutor) -> GraphReferences:
    """A graph whose key ``a`` holds `STORED`."""
    references = create_references(executor)
    finish(references, "a", STORED)
    return references


def finish(references: GraphReferences, key: str, value: object, *released: str) -> None:
    references.on_task_finished(key, value, {}, {"dependencies": {key: released}, "released": released}, None)


def is_retained(executor: RaftExecutor) -> bool:
    connection = executor._cluster_client._connection
    executor._cluster_client._thread.run(asyncio.sleep(0))  # runs after the loop's pending callbacks
    return bool(connection.keepalive._retained)


def test_blob_is_renewed_until_its_last_key_is_released(
    cluster: ThreadedCluster, executor: RaftExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftctl.client.blobs.keepalive.RENEW_INTERVAL_S", 0.01)
    references = create_references(executor)
    finish(references, "a", STORED)
    finish(references, "b", STORED, "a")
    assert is_retained(executor)
    wait_until(lambda: cluster.rpc_count("BlobRecord") >= 3, 30, "several renewals")

    finish(references, "c", None, "b")
    assert not is_retained(executor)


def test_failed_graph_releases_its_blobs(executor: RaftExecutor, references: GraphReferences) -> None:
    with pytest.raises(ValueError, match="unrelated"), references:
        raise ValueError("unrelated")
    assert not is_retained(executor)


@pytest.mark.parametrize("error_type", [BlobNotFound, InputError])
def test_missing_blob_names_key_and_setting(references: GraphReferences, error_type: type[Exception]) -> None:
    with pytest.raises(BlobNotFound, match=r"key 'a' has expired.*blob_retention_ms"), references:
        raise error_type(f"blob {STORED.digest[:12]} not found")


def test_users_os_error_is_not_reported_as_expiry(references: GraphReferences) -> None:
    with pytest.raises(FileNotFoundError), references:
        raise FileNotFoundError("data.csv")


def test_existing_blob_is_not_reported_as_expired(
    executor: RaftExecutor, references: GraphReferences
) -> None:
    executor._cluster_client.blobs.put(DATA)
    with pytest.raises(OSError, match="permission denied") as exc_info, references:
        raise InputError(f"blob {STORED.digest}: permission denied")
    assert exc_info.type is OSError


def test_pins_are_limited_and_private_to_the_call(executor: RaftExecutor) -> None:
    call, other = [executor._executor_state.submitter.prepare(abs, (1,), {}) for _ in range(2)]
    files = dict(other.encode().files)
    inputs = {number: StoredValue(f"{number:064x}", (1,)) for number in range(600)}
    pin_inputs(call, [("key", (len, inputs))])
    assert len(call.encode().files) == MAX_PINNED_FILES
    assert dict(other.encode().files) == files
