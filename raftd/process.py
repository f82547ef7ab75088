"""The process of a node: logging, signals, and exit codes.

If a node cannot continue, for example because a write to its disk failed, any thread can call ``end_process``. It ends
the process at once, so that the node does not acknowledge anything that is not on its disk.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import logging.handlers
import os
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, TypeVar

from msgspec.structs import replace

from raftd.addresses import split_address
from raftd.config import Config, is_loopback
from raftd.descriptors import raise_limit
from raftd.encryption import Encryption
from raftd.errors import (
    ConfigError,
    NameTaken,
    OldCopy,
    RaftdError,
    StorageError,
    StoreRemoved,
    StoreTwice,
    Unavailable,
    UnknownFormat,
    WrongIdentity,
)
from raftd.executor.kernel import leave_out_sleep
from raftd.filesystem import RealFileSystem
from raftd.founding import create_founder_dir, create_joining_dir, create_worker_dir
from raftd.join_file import JoinFile, read_token
from raftd.json_log import JsonFormatter
from raftd.storage.certificates import read_own, write_certificate
from raftd.storage.directory import DataDirectory, WorkerDirectory, check_new, has_store
from raftd.storage.identity import replace_file
from raftd.wiring import build

if TYPE_CHECKING:
    from raftd.backup_file import Restoration

log = logging.getLogger("raftd")

T = TypeVar("T")

FATAL_EXIT_CODE = 1
STORAGE_EXIT_CODE = 3

ASK_S = 30.0
ASK_PAUSE_S = 0.5
"""A new worker asks the members for what it needs. It tries for ASK_S seconds, and waits ASK_PAUSE_S between tries."""

TOKEN_FILE = "token"
"""The file in a worker's data directory with the token that a member gave it for its invitation."""


def serve(config: Config, *, moved: bool = False, joined: JoinFile | None = None) -> int:
    """Run a node until its process is told to stop, and return the exit code.

    After SIGTERM or SIGINT, a leader first transfers its leadership to another node. After SIGQUIT it does not.

    Args:
        config: settings of the node.
        moved: whether to accept a data directory that was copied. The original must never be used again.
        joined: the join file of this node. With it, the first start creates the data directory.

    Raises:
        RaftdError: the node cannot start.
    """
    formatter = _start_logging(config)
    if config.insecure and not is_loopback(split_address(config.listen)[0]):
        log.warning(
            "--insecure: nothing is encrypted. Everyone who can read the traffic of this node can read the token of "
            "the cluster, and run programs as the user of each node"
        )
    raise_limit()
    if config.one_machine:
        leave_out_sleep()
    # Use one event loop for everything. gRPC may still have events for a loop that has been closed. In a second loop,
    # it would log them as errors.
    with asyncio.Runner() as runner:
        if config.role == "worker":
            directory: WorkerDirectory | DataDirectory = _open_worker(config, runner, moved)
            if joined is not None:
                config = _accept_invitation(config, runner, directory, joined)
        else:
            if joined is not None and not has_store(str(config.data_dir)):
                if joined.address:
                    create_joining_dir(
                        config.data_dir, config.name, joined.cluster_id, None, config.segment_bytes
                    )
                else:
                    _create_founder(config, runner, joined)
            directory = _open_member(config, moved)
            if directory.is_unconfirmed:
                _confirm_copy(config, runner, directory)
        if config.store_id not in (None, directory.identity.store_id):
            directory.close()
            raise WrongIdentity(
                f"{config.data_dir} belongs to {directory.identity}, not to store {config.store_id:016x}",
                try_="start this node with its own data directory",
            )
        if isinstance(formatter, JsonFormatter):
            formatter.node = directory.identity.name
        gc.freeze()
        try:
            return runner.run(_serve(config, directory))
        except RaftdError as error:
            log.error("%s", error.message)
            raise


def _create_founder(config: Config, runner: asyncio.Runner, joined: JoinFile) -> None:
    """Create the data directory of a founding member, after all members have confirmed that it never had another."""
    from raftd.wiring.first_start import confirm_first_start  # not at the top, because few starts need it

    # If the directory or the backup cannot be used, report this now, and not when all members are up. The others wait
    # for this member, so no member begins before all of them have the right backup.
    check_new(str(config.data_dir))
    backup = _find_backup(config, joined)
    runner.run(confirm_first_start(config, joined.members))
    log.info("all members are up: creating the data directory %s of %s", config.data_dir, config.name)
    create_founder_dir(
        config.data_dir, config.name, joined.cluster_id, joined.members, config.segment_bytes, backup
    )


def _find_backup(config: Config, joined: JoinFile) -> Restoration | None:
    """Return the backup from which the cluster is made, after checking all of it; None for an empty cluster.

    Raises:
        StorageError: the file is missing or damaged, or is another backup.
        UnknownFormat: a newer version has written it.
    """
    if not joined.backup or config.join_file is None:
        return None
    from raftd.backup_file import Restoration  # few starts need it

    backup = Restoration.parse(joined.backup, config.join_file.parent, is_local=config.one_machine)
    log.info("reading the backup %s", backup.path)
    for _ in backup.parts():
        pass
    return backup


def _open_member(config: Config, moved: bool) -> DataDirectory:
    directory = DataDirectory.open(
        str(config.data_dir),
        name=config.name or None,
        cluster_id=config.cluster_id,
        segment_bytes=config.segment_bytes,
        kept_entries=config.kept_entries,
        kept_bytes=config.snapshot_log_bytes,
        moved=moved,
    )
    if (torn := directory.recovered.torn_tail) is not None:
        log.warning(
            "a crash interrupted the last write to the log; it was never acknowledged and is removed: %s",
            torn,
        )
    return directory


def _confirm_copy(config: Config, runner: asyncio.Runner, directory: DataDirectory) -> None:
    """Ask the other members whether a copied data directory has the latest start, then record a new one."""
    from raftd.wiring.moving import confirm_copy  # not at the top, because few starts need it

    try:
        runner.run(confirm_copy(config, directory))
        directory.begin()
    except BaseException:
        directory.close()
        raise


def _open_worker(config: Config, runner: asyncio.Runner, moved: bool) -> WorkerDirectory:
    """Open a worker's data directory. At the first start, create it; ask a member for the cluster id if necessary."""
    path = str(config.data_dir)
    if not has_store(path):
        if not config.name:
            raise ConfigError(
                "a new worker needs a name", try_="add --name w1, or another name that no node has"
            )
        cluster_id = config.cluster_id or runner.run(_ask_cluster_id(config))
        key, store_id = b"", config.store_id
        if config.join_file is not None:
            from raftd.certificates import create_key, public_key, store_id_of  # slow to import

            key = create_key()
            store_id = store_id_of(public_key(key))
        store = create_worker_dir(config.data_dir, config.name, cluster_id, store_id, key)
        log.info("created the data directory %s of worker %s, store id %016x", path, config.name, store)
    return WorkerDirectory.open(path, name=config.name or None, cluster_id=config.cluster_id, moved=moved)


async def _ask_cluster_id(config: Config) -> int:
    from raftd.transport.member_calls import ask_cluster_id

    token = read_token(config.token_file)
    return await _ask_members(config, lambda address: ask_cluster_id(address, token))


def _accept_invitation(
    config: Config, runner: asyncio.Runner, directory: WorkerDirectory | DataDirectory, joined: JoinFile
) -> Config:
    """Return the settings of an invited worker, with the file that contains its token.

    At the first start, a member exchanges the token of the invitation for what the calls of a node need. So the worker
    can start again after the invitation has ended. If its certificate has ended while it was off, it needs a valid
    invitation again, and keeps its store.
    """
    from raftd.transport.member_calls import join_cluster

    path, store_id = config.data_dir / TOKEN_FILE, directory.identity.store_id
    key, public, encryption, has_certificate = b"", b"", None, True
    if config.join_file is not None:
        from raftd.certificates import is_usable, private_key, public_key  # slow to import

        own = read_own(str(config.data_dir))
        key, public, has_certificate = private_key(own), public_key(own), is_usable(own, datetime.now(UTC))
        encryption = Encryption(joined.signing_certificates.encode())
    if path.exists() and has_certificate:
        return replace(config, token_file=path)
    try:
        admission = runner.run(
            _ask_members(
                config, lambda address: join_cluster(address, joined.token, store_id, public, encryption)
            )
        )
        fs, directory_path = RealFileSystem(), str(config.data_dir)
        if encryption is not None:
            write_certificate(fs, directory_path, key, admission.certificate, admission.trusted)
        replace_file(fs, directory_path, TOKEN_FILE, admission.token.encode())
    except BaseException:
        directory.close()
        raise
    return replace(config, token_file=path)


async def _ask_members(config: Config, ask: Callable[[str], Awaitable[T]]) -> T:
    """Call ``ask`` with the addresses of members until one answers. Return the answer."""
    if not config.join:
        raise ConfigError(
            "a new worker needs the address of a member", try_="add --join HOST:PORT[,HOST:PORT...]"
        )
    deadline = time.monotonic() + ASK_S
    while True:
        failure: RaftdError | None = None
        for address in config.join:
            try:
                return await ask(address)
            except Unavailable as error:
                failure = error
        if time.monotonic() > deadline:
            reason = failure.message if failure is not None else ""
            raise Unavailable(
                f"none of {', '.join(config.join)} answers: {reason}",
                try_="start a member first, or use --join with another address",
            )
        await asyncio.sleep(ASK_PAUSE_S)


async def _serve(config: Config, directory: DataDirectory | WorkerDirectory) -> int:
    loop = asyncio.get_running_loop()
    stop_requested: asyncio.Future[bool] = loop.create_future()

    def stop(hand_over: bool) -> None:
        if not stop_requested.done():
            stop_requested.set_result(hand_over)

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop, True)
    # SIGQUIT means that all nodes stop. Then a leader does not transfer the leadership: the next leader stops as well.
    loop.add_signal_handler(signal.SIGQUIT, stop, False)
    server = build(config, directory, end_process)
    await server.start()
    removed = asyncio.ensure_future(server.removed())
    await asyncio.wait((stop_requested, removed), return_when=asyncio.FIRST_COMPLETED)
    log.info("stopping" if stop_requested.done() else "stopping: this node was removed from the cluster")
    await server.stop(hand_over=not stop_requested.done() or stop_requested.result())
    if removed.done():
        # If the node was removed while it was down, `removed` contains the exception StoreRemoved. Raise it here, so
        # that the process exits with an error.
        await removed
    removed.cancel()
    return 0


_ending = threading.Lock()


def end_process(error: BaseException) -> None:
    """Report ``error`` and end this process at once.

    During a normal exit, other threads could still acknowledge something that is not on the disk.
    """
    if not _ending.acquire(blocking=False):
        return  # another thread is already ending the process
    expected = isinstance(error, RaftdError)
    log.critical("the node cannot continue: %s", error, exc_info=None if expected else error)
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


def _start_logging(config: Config) -> logging.Formatter:
    """Write log messages as the settings say. Return what formats them."""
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
    return formatter
