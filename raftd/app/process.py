"""The process of a node: logging, signals, and exit codes.

If a node cannot continue, for example because a write to its disk failed, any thread can call ``abort_process``. It ends
the process at once, so that the node does not acknowledge anything that is not on its disk.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import logging.handlers
import math
import os
import signal
import sys
import threading
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from raftd.app import worker_defaults
from raftd.app.bootstrap import open_member, open_worker
from raftd.app.components import Fatal
from raftd.app.startup_retry import wait_for_network
from raftd.base import capacity, last_error
from raftd.base.config import NodeConfig
from raftd.base.fd_limits import raise_limit
from raftd.errors import (
    ConfigError,
    InvalidRequest,
    NameTaken,
    OldCopy,
    PortInUse,
    RaftdError,
    StorageError,
    StoreRemoved,
    StoreTwice,
    UnknownFormat,
)
from raftd.monitoring.json_log import JsonFormatter
from raftd.scheduler.state.resources import PYTHON_LABEL, check_labels
from raftd.security.join_file import WORKER, JoinFile
from raftd.slot.syscalls import boottime_ms, exclude_suspend
from raftd.storage.directory import DataDirectory, WorkerDirectory
from raftd.storage.errors import EntryFailed
from raftd.tasks.builtin import PYTHON_VERSION

if TYPE_CHECKING:
    from raftd.app.member_server import MemberServer
    from raftd.app.worker_server import WorkerServer

log = logging.getLogger("raftd")

FATAL_EXIT_CODE = 1
STORAGE_EXIT_CODE = 3

WORKER_START_ATTEMPTS = 5

SIGNAL_DEBOUNCE_S = 0.1
"""A signal that comes twice within this time counts once: `timeout` sends it to its child, and then to its group."""


def serve(config: NodeConfig, join_file: JoinFile, *, moved: bool = False) -> int:
    """Run a node until its process is told to stop, and return the exit code.

    After SIGTERM or SIGINT, tasks get their grace, and a leader then transfers its leadership. SIGQUIT skips both.

    Args:
        joined: the join file of this node. The first start creates the data directory from it.
        moved: whether to accept a data directory that was copied. The original must never be used again.

    Raises:
        RaftdError: the node cannot start.
    """
    _configure_logging(config)
    config = _with_default_labels(config, is_worker=join_file.role == WORKER)
    raise_limit()
    if config.one_machine:
        exclude_suspend()
    # Use one event loop for everything. gRPC may still have events for a loop that has been closed. In a second loop,
    # it would log them as errors.
    with asyncio.Runner() as runner:
        if join_file.role == WORKER:
            main = _serve_worker(config, join_file, moved)
        else:
            runner.run(wait_for_network(config, join_file))
            main = _serve(config, open_member(config, join_file, runner, moved=moved))
        try:
            runner.run(main)
        except RaftdError as error:
            log.error("%s", error.message)
            raise
    return 0


async def _serve_worker(base: NodeConfig, join_file: JoinFile, moved: bool) -> None:
    """Run a worker. Begin again if another worker has been faster to take its ports or its name."""
    signals = _Signals()  # before there is a directory to delete
    name, ends_ms = base.name, worker_defaults.ends_ms(base)
    until_ms = min(boottime_ms() + (base.idle_timeout or math.inf), ends_ms or math.inf)
    network = asyncio.ensure_future(wait_for_network(base, join_file, until_ms))
    if await _wait_or_cancel(network, signals.first):
        return
    for retries in reversed(range(WORKER_START_ATTEMPTS)):
        with worker_defaults.apply_defaults(replace(network.result(), name=name, ends_ms=ends_ms)) as config:
            directory = asyncio.ensure_future(open_worker(config, join_file, until_ms, moved=moved))
            if await _wait_or_cancel(directory, signals.first):
                return
            try:
                await _serve(config, directory.result(), signals)
            except PortInUse:
                if not (config.any_port and retries):
                    raise
            except NameTaken as error:
                if not (config.temporary and retries):
                    raise
                name = worker_defaults.with_suffix(base.name)
                log.info("%s; retrying as %s", error.message, name)
            else:
                return


async def _wait_or_cancel(step: asyncio.Future[Any], stop_requested: asyncio.Future[None]) -> bool:
    """Wait for a step of the start. If a signal comes first, cancel the step and return True."""
    await asyncio.wait((stop_requested, step), return_when=asyncio.FIRST_COMPLETED)
    if is_cancelled := step.cancel():
        await asyncio.wait((step,))
    return is_cancelled


def _with_default_labels(config: NodeConfig, *, is_worker: bool) -> NodeConfig:
    """Add the labels for the memory, GPUs and Python of a node. Raises ConfigError if given ones are invalid."""
    labels = capacity.with_resource_labels(
        config.labels, capacity.overhead_mib(config.slots, is_worker=is_worker)
    )
    try:
        check_labels(labels.items())
    except InvalidRequest as error:
        raise ConfigError(error.message, try_=error.try_) from None
    return replace(config, labels={PYTHON_LABEL: PYTHON_VERSION} | labels)


def build(
    config: NodeConfig, directory: DataDirectory | WorkerDirectory, fatal: Fatal
) -> MemberServer | WorkerServer:
    """Build a member or a worker without starting it."""
    # Import only what this node needs: the services of a member would slow down the start of a worker.
    if isinstance(directory, WorkerDirectory):
        from raftd.app.worker_server import WorkerServer

        return WorkerServer(config, directory, fatal)
    from raftd.app.member_server import MemberServer

    return MemberServer(config, directory, fatal)


class _Signals:
    """The signals that stop a node.

    Attributes:
        first: is done after any of them.
        second: is done after a further SIGTERM or SIGINT.
        quit: is done after SIGQUIT, which means that all nodes stop. Then no leader is left to renew a lease, or to
            take the leadership.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.first, self.second, self.quit = (asyncio.Future[None]() for _ in range(3))
        self._ignored_until_s: dict[int, float] = {}
        for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
            self._loop.add_signal_handler(signum, self._on_signal, signum)
        if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:  # `nohup` ignores it
            self._loop.add_signal_handler(signal.SIGHUP, self._on_signal, signal.SIGHUP)

    def _on_signal(self, signum: int) -> None:
        futures = [self.first]
        if signum == signal.SIGQUIT:
            futures.append(self.quit)
        elif signum != signal.SIGHUP and self._loop.time() >= self._ignored_until_s.get(signum, 0):
            futures += [self.second] if self._ignored_until_s else []
            self._ignored_until_s[signum] = self._loop.time() + SIGNAL_DEBOUNCE_S
        for future in futures:
            if not future.done():
                future.set_result(None)


async def _serve(
    config: NodeConfig, directory: DataDirectory | WorkerDirectory, signals: _Signals | None = None
) -> None:
    signals = signals or _Signals()
    for handler in logging.getLogger().handlers:
        if isinstance(handler.formatter, JsonFormatter):
            handler.formatter.node = directory.identity.name
    gc.freeze()
    try:
        server = build(config, directory, partial(abort_process, config.error_file))
    except BaseException:
        directory.close()
        raise
    await server.start()
    finished = asyncio.ensure_future(server.finished())
    await asyncio.wait((signals.first, finished), return_when=asyncio.FIRST_COMPLETED)
    if signals.first.done():
        log.info("stopping")
        if not signals.quit.done():
            grace = asyncio.ensure_future(server.executor.attach.stop_gracefully())
            await asyncio.wait(
                (grace, signals.second, signals.quit, finished), return_when=asyncio.FIRST_COMPLETED
            )
            grace.cancel()
            if signals.second.done():
                server.executor.attach.shut_down(0)
    elif finished.exception() is None:
        log.info("stopping: %s", finished.result())
    await server.stop(hand_over=not signals.quit.done())
    if finished.done():
        # It may contain an exception, for example StoreRemoved if the node was removed while it was down. Raise it
        # here, so that the process exits with an error.
        await finished
    finished.cancel()


_abort_lock = threading.Lock()


def abort_process(error_file: Path | None, error: BaseException) -> None:
    """Report ``error`` and end this process at once.

    During a normal exit, other threads could still acknowledge something that is not on the disk.
    """
    if not _abort_lock.acquire(blocking=False):
        return  # another thread is already ending the process
    last_error.write(error_file, error)
    is_bug = isinstance(error, EntryFailed) or not isinstance(error, RaftdError)
    log.critical("the node cannot continue: %s", error, exc_info=error if is_bug else None)
    message = error.message if isinstance(error, RaftdError) else f"{type(error).__name__}: {error}"
    print(f"error: the node cannot continue: {message}", file=sys.stderr)
    if isinstance(error, RaftdError) and error.try_:
        log.critical("try: %s", error.try_)
        print(f"try: {error.try_}", file=sys.stderr)
    logging.shutdown()
    sys.stderr.flush()
    unusable = isinstance(
        error, StorageError | UnknownFormat | OldCopy | StoreTwice | NameTaken | StoreRemoved
    )
    os._exit(STORAGE_EXIT_CODE if unusable else FATAL_EXIT_CODE)


def _configure_logging(config: NodeConfig) -> None:
    """Write log messages as the settings say."""
    handler: logging.Handler = logging.StreamHandler()
    if config.log_file is not None:
        try:
            handler = logging.handlers.RotatingFileHandler(
                config.log_file, maxBytes=config.log_file_bytes, backupCount=1, encoding="utf-8"
            )
        except OSError as error:
            raise ConfigError(f"cannot write the log file {config.log_file}: {error.strerror}") from None
    formatter = logging.Formatter("%(asctime)s %(levelname)-7s %(name)s: %(message)s")
    if config.log_format == "json":
        formatter = JsonFormatter(config.name)
    handler.setFormatter(formatter)
    logging.basicConfig(level=config.log_level.upper(), handlers=[handler])
    logging.captureWarnings(True)
