"""Sends the keepalives of ``cancel_on_disconnect``. If they stop, the cluster cancels the executor's tasks.

A dropped connection cancels nothing, because it also drops when a node restarts.
"""

from __future__ import annotations

import threading

from raftctl.client.process.loop_thread import LoopThread
from raftctl.client.routing.sender import Sender
from raftd.errors import ClientClosed, RaftdError
from raftd.pb import scheduler_pb2 as pb

KEEPALIVE_RETRY_S = 1.0


class KeepaliveThread:
    """Keeps one client id alive. It does nothing if the id is empty."""

    def __init__(self, sender: Sender, loop_thread: LoopThread, client_id: str) -> None:
        self._sender = sender
        self._loop_thread = loop_thread
        self._client_id = client_id
        self._thread: threading.Thread | None = None
        self._stopped = threading.Event()

    def start(self) -> None:
        """Start the thread unless it has started. Not thread-safe."""
        if self._client_id and self._thread is None:
            self._thread = threading.Thread(target=self._run, name="raftctl-alive", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """Send no further keepalives."""
        self._stopped.set()

    def _run(self) -> None:
        request, delay_s = pb.KeepAliveRequest(client=self._client_id), 0.0
        while not self._stopped.wait(delay_s):
            try:
                response = self._loop_thread.run(self._sender.call(lambda s: s.scheduler.KeepAlive, request))
                delay_s = response.timeout_ms / 4000  # four per timeout, since some may be lost
            except ClientClosed:
                return
            except RaftdError:
                delay_s = KEEPALIVE_RETRY_S
