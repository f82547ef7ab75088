"""An upload leaves no reference cycle that keeps its data in memory."""

import gc
import io
import weakref

import pytest

from raftctl.client.models import BlobRef
from raftd.base.digests import Hash
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import TIMEOUT_S, ThreadedCluster
from tests.support.waiting import eventually


@pytest.mark.parametrize("size_bytes", [10, 1_000_000])
async def test_uploaded_data_is_freed_without_the_garbage_collector(
    cluster: ThreadedCluster, request: pytest.FixtureRequest, size_bytes: int
) -> None:
    gc.disable()
    request.addfinalizer(gc.enable)
    hasher = Hash()
    hasher.update(bytes(size_bytes))
    blob = BlobRef(hasher.digest(), size_bytes)
    files = weakref.WeakSet[io.BytesIO]()

    async with make_client(cluster) as client:
        for case in ("a new blob", "an existing blob"):
            file = io.BytesIO(bytes(size_bytes))
            files.add(file)
            await client._connection.blobs._transfers.put(blob, file, TIMEOUT_S)
            del file
            await eventually(lambda: not files, TIMEOUT_S, f"the data of {case} is freed")
