"""A task may use its context from several threads."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from raftd.slot.attempt.attempt_link import AttemptLink
from raftd.slot.attempt.work_dirs import WorkDir
from raftd.slot.protocol.channel import Channel
from raftd.slot.protocol.frames import BlobResponse, StoreBlob
from tests.support.threads import races


def test_two_threads_get_the_same_working_directory(tmp_path: Path) -> None:
    # Each race preempts the first thread at a different line of the method.
    for number, race in enumerate(races(WorkDir.get_or_create)):
        token = f"1.{number}"
        get_workdir = partial(WorkDir(tmp_path).get_or_create, token)

        first, second = race.run(get_workdir, get_workdir)

        assert first == second == tmp_path / token


def test_rejected_put_from_other_thread_keeps_main_blob_intact(tmp_path: Path) -> None:
    node, slot = (Channel(sock.detach()) for sock in socket.socketpair())
    link = AttemptLink(slot, tmp_path)

    def put_then_serve() -> bytes:
        """While the main thread's put is pending, try another. Return the bytes that the node would store."""
        node.receive()
        request = node.pop(StoreBlob)
        assert request is not None
        try:
            with pytest.raises(RuntimeError):  # only the main thread may store blobs
                link.store_blob(b"other")
            return Path(os.fsdecode(request.path)).read_bytes()
        finally:
            node.send(BlobResponse(request.request_id))

    with closing(node), closing(slot), ThreadPoolExecutor(1) as pool:
        future = pool.submit(put_then_serve)
        link.store_blob(b"main")
        assert future.result() == b"main"
