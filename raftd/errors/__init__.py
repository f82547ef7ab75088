"""All errors that ``raftd``, the SDK and ``raftctl`` can report. Each says what happened and what to do next.

Bugs in ``raftd`` have no class here: they end the process (``raftd.raft.types.InvariantViolation``). This module
imports no other module of the project.

::

    RaftdError
    ├── InvalidRequest                the request can never succeed                         exit 2
    │   ├── UnknownKind
    │   ├── InvalidArguments
    │   ├── PayloadTooLarge
    │   └── ConfigError               a flag, an environment variable or a settings file is wrong
    │       └── PortInUse
    ├── NotFound                                                                             exit 3
    │   ├── TaskNotFound  JobNotFound  NodeNotFound
    │   ├── BlobNotFound
    │   │   └── NotInBackup           the cluster was made from a backup without this blob
    │   └── LogsGone                  the output was not kept, or its node is gone
    ├── Unavailable                   may succeed later, or on another node                  exit 4
    │   ├── NoLeader                  this node knows no leader
    │   ├── NotLeader                 contains the leader's name and address, if known
    │   ├── NoQuorum                  the leader cannot reach a majority
    │   ├── OutcomeUnknown            the leader changed before the command was committed
    │   ├── DeadlinePassed            the caller's deadline passed
    │   ├── ShuttingDown
    │   ├── DiskFull
    │   ├── TransferFailed            the leadership was not transferred in time
    │   └── PeerUnreachable
    ├── Rejected                      not possible in the present state                      exit 6
    │   ├── QueueFull                 retryable
    │   ├── TooManyUncommitted        retryable
    │   ├── Overloaded                retryable; too many requests wait for an answer
    │   ├── RequestIdConflict         the request id was used for another request
    │   ├── RequestExpired            the request id is too old
    │   ├── StaleToken                the attempt is not the current one of its task
    │   ├── TooManyWaiting            too many tasks of a node wait for other tasks
    │   ├── NotRunning                the task does not run at the moment
    │   ├── NameTaken
    │   ├── StoreRemoved              the store was removed from the cluster
    │   ├── InvalidChange             this change of the membership is not possible
    │   └── ChangePending             retryable; the membership is already being changed
    ├── Refused                       the caller may not do this                             exit 1
    │   ├── Unauthenticated
    │   ├── WrongIdentity             wrong cluster, store or node
    │   ├── IncarnationLost           the lease of a node has ended, or the node has started again
    │   │   └── OldCopy               the data directory is an old copy
    │   └── StoreTwice                two processes use copies of one data directory
    ├── StorageError                  a disk failed, or its data is damaged                  exit 1
    └── UnknownFormat                 data or a request of another version                   exit 1
        └── VersionTooOld             the cluster does not work with this version any more
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum, StrEnum
from typing import ClassVar

REPLACE_STORE = (
    "do not start a node on this directory again: its state may be wrong, or a vote may be missing. Keep a copy of it, "
    "remove this store from the cluster, and bring the node back with a new, empty data directory: "
    "raftctl node replace NODE"
)

HANDLER_FAILED = "internal error; the log of this node has the details"
"""What a node answers after an unexpected exception. Clients use this text to distinguish it from errors of gRPC."""


class ExitCode(IntEnum):
    """Exit codes of ``raftctl``. Do not change the numbers: scripts depend on them (docs/cli.md)."""

    OK = 0
    ERROR = 1
    USAGE = 2
    NOT_FOUND = 3
    UNAVAILABLE = 4  # no leader, no quorum, or no node answers
    TASK_FAILED = 5  # raftctl waited for a task, and the task failed or was cancelled
    REJECTED = 6  # queue full, request id conflict, name taken
    DEGRADED = 7  # raftctl status --check has found a problem
    WAIT_TIMED_OUT = 124
    NOT_RUN = 125  # raftctl run has failed, not the program
    INTERRUPTED = 130


class Remedy(StrEnum):
    """What helps a node that an error has ended. ``raftctl`` chooses its advice by this, not by the error's text."""

    NONE = "none"  # only the error's own advice
    REPLACE = "replace"  # the data directory must never be used again
    MOVE = "move"  # the data directory is a copy, which --moved may accept; otherwise as REPLACE
    REMOVE = "remove"  # the cluster has removed the node
    RECOVER = (
        "recover"  # an entry cannot be applied: recover the cluster, or replace the node if there is a quorum
    )


class RaftdError(Exception):
    """Base class of all expected errors, in nodes, the SDK and ``raftctl``.

    Args:
        message: what happened and to what, one line.
        try_: what the reader can do next, one line, usually a command; empty if there is nothing.

    Attributes:
        code: name of the error type in messages between nodes and clients; empty if it is never sent.
        usual_try: the ``try_`` of errors that are created without one.
        retryable: whether the same call may work a little later.
        exit_code: the exit code of ``raftctl`` if this error ends a command.
        remedy: what helps a node that this error has ended.
    """

    code: ClassVar[str] = "error"
    usual_try: ClassVar[str] = ""
    retryable: ClassVar[bool] = False
    exit_code: ExitCode = ExitCode.ERROR
    remedy: Remedy = Remedy.NONE

    def __init__(self, message: str, try_: str = "") -> None:
        super().__init__(message)
        try_ = try_ or self.usual_try
        self.message = message
        self.try_ = try_
        if try_:
            self.add_note(f"try: {try_}")  # Python prints this note below the message


class InvalidRequest(RaftdError):
    """The request can never succeed, on any node."""

    code = "invalid_request"
    exit_code = ExitCode.USAGE


class UnknownKind(InvalidRequest):
    """No node of the cluster has ever offered this kind of task."""

    code = "unknown_kind"


class InvalidArguments(InvalidRequest):
    """The task kind does not accept these arguments."""

    code = "invalid_arguments"


class PayloadTooLarge(InvalidRequest):
    """A payload, an argument list, an environment or a message is over its limit; the message names the limit."""

    code = "payload_too_large"


class ConfigError(InvalidRequest):
    """A setting is wrong, or two settings contradict each other; the message names the values and their sources."""

    code = "config"


class PortInUse(ConfigError):
    """Another process listens on a port of this node."""

    code = "port_in_use"


class NotFound(RaftdError):
    """The task, job, node or blob does not exist."""

    code = "not_found"
    exit_code = ExitCode.NOT_FOUND


EVICTED = "purged, or evicted by the setting tasks_kept, tasks_kept_ms or max_queue_memory_bytes"
"""Why a finished task can be missing, for messages. The cluster does not record which cause applied."""


class TaskNotFound(NotFound):
    """No task has this id. The records of ended tasks are deleted after some time."""

    code = "task_not_found"
    usual_try = "raftctl task list"


class JobNotFound(NotFound):
    """No job has this id."""

    code = "job_not_found"
    usual_try = "raftctl job list"


class NodeNotFound(NotFound):
    """No node has this name."""

    code = "node_not_found"


class BlobNotFound(NotFound):
    """No reachable node has this blob."""

    code = "blob_not_found"


class NotInBackup(BlobNotFound):
    """Tasks or names refer to this blob, but the backup from which the cluster was made does not contain it."""

    code = "not_in_backup"


class LogsGone(NotFound):
    """No node has the output of this attempt."""

    code = "logs_gone"


class Unavailable(RaftdError):
    """The request may succeed later or on another node. Except after ``OutcomeUnknown``, nothing was changed."""

    code = "unavailable"
    exit_code = ExitCode.UNAVAILABLE
    retryable = True


class WaitsForMembers(Unavailable):
    """This node does not serve until all other members have answered it, for example at its first start."""

    code = "waits_for_members"


class NoLeader(Unavailable):
    """This node knows no leader."""

    code = "no_leader"


def no_leader() -> NoLeader:
    """Return the error for a call that needs the leader while this node does not know one."""
    return NoLeader("no leader is known to this node", try_="wait for an election, or start more nodes")


class NotLeader(Unavailable):
    """This node is not the leader.

    Attributes:
        leader: name of the leader; empty if unknown.
        address: address of the leader; empty if unknown.
    """

    code = "not_leader"

    def __init__(self, message: str, try_: str = "", *, leader: str = "", address: str = "") -> None:
        super().__init__(message, try_=try_)
        self.leader = leader
        self.address = address


class NoQuorum(Unavailable):
    """The leader could not reach a majority of the voters in time."""

    code = "no_quorum"


class OutcomeUnknown(Unavailable):
    """The leader changed before the command was committed, so it may or may not take effect.

    Repeat the call with the same request id: then the command takes effect only once.
    """

    code = "outcome_unknown"


class DeadlinePassed(Unavailable):
    """The caller's deadline passed before the answer was ready."""

    code = "deadline_passed"


class ShuttingDown(Unavailable):
    """This node is stopping and accepts no new requests."""

    code = "shutting_down"


class DiskFull(Unavailable):
    """The disk of this node is full. The node accepts new requests again as soon as there is space."""

    code = "disk_full"


class TransferFailed(Unavailable):
    """No other node took over the leadership in time; the old leader continues."""

    code = "transfer_failed"


class PeerUnreachable(Unavailable):
    """Another node is needed for the answer and cannot be reached."""

    code = "peer_unreachable"


class Rejected(RaftdError):
    """The request is valid, but not possible in the present state of the cluster."""

    code = "rejected"
    exit_code = ExitCode.REJECTED


class QueueFull(Rejected):
    """The queue has reached its limit, which the message contains."""

    code = "queue_full"
    retryable = True


class TooManyUncommitted(Rejected):
    """Too many bytes of the log are not committed yet; the message contains the limit."""

    code = "too_many_uncommitted"
    retryable = True


class Overloaded(Rejected):
    """The leader already has so many requests to answer that this request would wait too long."""

    code = "overloaded"
    retryable = True


class RequestIdConflict(Rejected):
    """This request id was used for another request."""

    code = "request_id_conflict"


class RequestExpired(Rejected):
    """The request id is so old that the cluster may have forgotten whether the request was executed."""

    code = "request_expired"


class StaleToken(Rejected):
    """The report comes from an old attempt of the task, as its fencing token shows. The report is ignored."""

    code = "stale_token"


class TooManyWaiting(Rejected):
    """Too many tasks of this node wait for other tasks; the message contains the limit."""

    code = "too_many_waiting"


class NotRunning(Rejected):
    """The task does not run at the moment."""

    code = "not_running"


class NameTaken(Rejected):
    """Another node or blob already has this name."""

    code = "name_taken"


class StoreRemoved(Rejected):
    """This store was removed from the cluster. It can never return, because its log may lack votes and entries."""

    code = "store_removed"
    remedy = Remedy.REMOVE


class InvalidChange(Rejected):
    """This change of the membership is not possible, and repeating it does not help."""

    code = "invalid_change"


class ChangePending(Rejected):
    """The membership is already being changed. Only one change can happen at a time."""

    code = "change_pending"
    retryable = True


class Refused(RaftdError):
    """The caller is not allowed to do this."""

    code = "refused"


class Unauthenticated(Refused):
    """The call has no token, or a wrong one."""

    code = "unauthenticated"


class WrongIdentity(Refused):
    """The call was meant for another cluster, store or node; the message contains both identities."""

    code = "wrong_identity"


class IncarnationLost(Refused):
    """The cluster no longer accepts messages from this incarnation of a node.

    The incarnation is a number that grows when the node starts and when its lease ends. The node stops its tasks and
    registers again with a higher incarnation.
    """

    code = "incarnation_lost"


class OldCopy(IncarnationLost):
    """The data directory is an old copy: it lacks a start of its store that the cluster has seen. The node stops.

    A node writes each start and each new incarnation to its data directory before it sends them. So the original
    directory contains all that the cluster has seen.
    """

    code = "old_copy"
    remedy = Remedy.REPLACE


class StoreTwice(Refused):
    """Two processes run with copies of the same data directory: they have the same store id and incarnation.

    Neither of them knows which votes and acknowledgements the other one has sent, so both must stop.
    """

    code = "store_twice"
    remedy = Remedy.REPLACE


class StorageError(RaftdError):
    """A disk operation failed, or the data on the disk is damaged or belongs to another node."""

    code = "storage"


class UnknownFormat(RaftdError):
    """The data or the request is too old or too new for this version."""

    code = "unknown_format"


class VersionTooOld(UnknownFormat):
    """The cluster uses a format that this version of raftd does not know. The node must be upgraded."""

    code = "version_too_old"


def _tree(root: type[RaftdError]) -> Iterator[type[RaftdError]]:
    yield root
    for subclass in root.__subclasses__():
        yield from _tree(subclass)


def from_code(code: str, message: str, try_: str = "") -> RaftdError:
    """Return the error that another node sent, or a plain ``RaftdError`` if this version does not know the code."""
    for kind in _tree(RaftdError):
        if kind.__module__ == __name__ and kind.code == code:
            return kind(message, try_=try_)
    return RaftdError(message, try_=try_)
