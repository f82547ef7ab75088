"""How a slot attributes a failure to its own disk, and handles a timeout that arrives after its program's exit."""

import errno
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import cast

import pytest

from raftd.slot.attempt.attempt_link import AttemptLink
from raftd.slot.protocol.channel import Channel
from raftd.slot.protocol.frames import (
    AttemptReport,
    BlobResponse,
    PartialFiles,
    RunRequest,
    StopRequest,
    StoreBlob,
)


@pytest.mark.parametrize(
    ("error_code", "is_disk_error"),
    [(errno.EIO, True), (errno.ESTALE, True), (errno.ENOSPC, True), (errno.EACCES, False)],
)
def test_errno_decides_whether_the_disk_is_blamed(
    tmp_path: Path, error_code: int, is_disk_error: bool
) -> None:
    link = AttemptLink(cast("Channel", None), tmp_path)  # the diagnosis sends nothing
    report = link.diagnose(AttemptReport("1.1", "failed"), OSError(error_code, "failed"))
    assert report.disk_error is is_disk_error
    assert report.disk_full is (error_code == errno.ENOSPC)


REQUEST = RunRequest(
    1, 1, "1.1", "shell", (), b"", {}, None, 0, 0, 0, outputs=("model",), keeps_partial_files=True
)


@pytest.fixture
def channels() -> Iterator[tuple[Channel, Channel]]:
    """The node's and the slot's ends of their socket."""
    node, slot = (Channel(sock.detach()) for sock in socket.socketpair())
    with closing(node), closing(slot):
        yield node, slot


def test_attempt_that_skips_its_outputs_cannot_succeed(
    tmp_path: Path, channels: tuple[Channel, Channel]
) -> None:
    node, slot = channels
    link = AttemptLink(slot, tmp_path)
    context = link.begin_attempt(REQUEST)
    node.send(StopRequest(REQUEST.token, is_timeout=True))

    link.outputs.store(REQUEST, context)

    assert link.stops.stopped


def test_late_timeout_does_not_end_the_upload_of_partial_files(
    tmp_path: Path, channels: tuple[Channel, Channel]
) -> None:
    node, slot = channels
    link = AttemptLink(slot, tmp_path)
    context = link.begin_attempt(REQUEST)
    (context.workdir / "model").write_text("weights")

    def store() -> None:
        request = node.wait_for(StoreBlob)
        assert request is not None
        node.send(BlobResponse(request.request_id, digest="0" * 64))

    node.send(StopRequest(REQUEST.token, is_timeout=True))
    slot.receive()
    with ThreadPoolExecutor(1) as pool:
        served = pool.submit(store)
        link.outputs.store_partial_files(REQUEST, AttemptReport(REQUEST.token, "failed"))
        served.result()

    stored = node.wait_for(PartialFiles)
    assert stored is not None
    assert (list(stored.files), stored.error) == (["model"], "")
