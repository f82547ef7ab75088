"""Splits the machine's slots, memory and GPUs among a local cluster's nodes.

A share changes only while its node is down, because running tasks may be using all of it. A new node therefore receives
only unassigned resources. The split is recomputed from scratch when no node is running.

Memory and GPUs are never oversubscribed. Cores may be: every node gets at least one slot, and a replacement inherits
the slots of a node that may still be running.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from raftctl.base.private_files import write_json
from raftctl.base.record import Record
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord, NodeRecord
from raftd.base import capacity
from raftd.base.bounded_read import decode, read_small
from raftd.base.config import default_slots, read_labels
from raftd.base.gpus import with_gpu_label
from raftd.errors import CorruptState, InvalidRequest
from raftd.spec import resources
from raftd.spec.resources import GPUS_LABEL, MEMORY_LABEL


class Share(Record):
    """An amount of memory, a set of GPU ids, and a slot count that applies unless ``--slots`` was given."""

    memory_mib: int = 0
    gpus: tuple[str, ...] = ()
    slots: int = 0


class ResourceSplit(Record):
    """The contents of ``shares.json``.

    Attributes:
        whole: the cluster's total, persisted because a later command may see different GPUs or GPU ids.
        nodes: the shares by node name.
    """

    whole: Share
    nodes: Mapping[str, Share]


@dataclass(frozen=True, slots=True)
class NodeResources:
    """The slot count and labels with which a node starts."""

    slots: int
    labels: Mapping[str, str]


def assign_resources(
    directory: ClusterDirectory, record: ClusterRecord, starting: Collection[str]
) -> dict[str, NodeResources]:
    """Assign shares to the starting nodes and return every node's resources. Requires the cluster lock.

    Raises:
        CorruptState: the running nodes' shares are unreadable.
        RaftdError: the config file has invalid labels.
    """
    # `--label` overrides all labels in the config file, so include them.
    configured = read_labels(directory.config_file) if record.options.config is not None else {}
    down = {name for name in record.names if directory.processes.live(name) is None}
    previous = None if down == set(record.names) else _read_split(directory)
    base = previous or ResourceSplit(_detect_total(configured, directory, record), {})
    split = split_resources(base, record, down, starting)
    if split != previous:
        write_json(directory.resource_split_file, split)
    return {
        name: NodeResources(
            record.slot_count(record.node(name), share.slots),
            configured | {MEMORY_LABEL: f"{share.memory_mib}M", GPUS_LABEL: ",".join(share.gpus)},
        )
        for name, share in split.nodes.items()
    }


def split_resources(
    previous: ResourceSplit, record: ClusterRecord, down: Collection[str], starting: Collection[str]
) -> ResourceSplit:
    """Split the unassigned resources among the nodes that are starting or have never had a share."""
    replaced = {node.replaces for node in record.nodes}
    shares, recipients = {}, []
    for node in record.nodes:
        name, shares[node.name] = node.name, Share()
        is_free = name in down and (name in starting or name in replaced)
        if name in previous.nodes and not is_free:
            shares[name] = previous.nodes[name]
        elif record.slot_count(node) and name not in replaced:
            recipients.append(name)
    memory_mib = previous.whole.memory_mib - sum(share.memory_mib for share in shares.values())
    gpus = tuple(gpu for gpu in previous.whole.gpus if all(gpu not in s.gpus for s in shares.values()))
    slots = {name: _previous_slots(previous, record.node(name)) for name in recipients}
    slots = _top_up(slots, previous.whole.slots - sum(share.slots for share in shares.values()))
    for position, name in enumerate(recipients):
        shares[name] = Share(memory_mib // len(recipients), gpus[position :: len(recipients)], slots[name])
    return ResourceSplit(previous.whole, shares)


def _previous_slots(split: ResourceSplit, node: NodeRecord) -> int:
    """Return a node's slots or, if it is new, those of the node that it replaces."""
    name = node.name if node.name in split.nodes else node.replaces
    return split.nodes.get(name, Share()).slots


def _top_up(slots: Mapping[str, int], total: int) -> dict[str, int]:
    """Add slots to the smallest nodes until they have `total` together. A restart thus never shrinks a node."""
    counts = dict(slots)
    while counts and sum(counts.values()) < total:
        smallest = min(counts, key=lambda name: counts[name])
        counts[smallest] += 1
    return counts


def count_slots(
    directory: ClusterDirectory, record: ClusterRecord, excluded: Collection[str] = ()
) -> int | None:
    """Return the total slot count, or None if there is no split, as on ssh hosts. Raises CorruptState."""
    split = _read_split(directory)
    if split is None:
        return None
    nodes = (node for node in record.nodes if node.name not in excluded)
    return sum(record.slot_count(node, split.nodes.get(node.name, Share()).slots) for node in nodes)


def has_share(directory: ClusterDirectory, name: str) -> bool:
    """Return whether a node is assigned any resources. Raises CorruptState."""
    split = _read_split(directory)
    return split is not None and split.nodes.get(name, Share()) != Share()


def _read_split(directory: ClusterDirectory) -> ResourceSplit | None:
    """Load the saved split, or return None if there is none yet."""
    try:
        return decode(read_small(directory.resource_split_file), ResourceSplit)
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        problem = f"cannot read {directory.resource_split_file}: {error}"
        raise CorruptState(problem, f"raftctl cluster restart {directory.name}") from None


def _detect_total(configured: Mapping[str, str], directory: ClusterDirectory, record: ClusterRecord) -> Share:
    slots = default_slots() if record.options.slots is None else 0
    counts = _top_up(dict.fromkeys(record.names, 0), slots)
    overhead_mib = sum(
        capacity.overhead_mib(record.slot_count(node, counts[node.name]), is_worker=node.worker)
        for node in record.nodes
    )
    labels = with_gpu_label(capacity.with_memory_label(configured, overhead_mib))
    try:
        resources.check_labels(labels.items())
    except InvalidRequest as error:
        raise InvalidRequest(
            f"{error.message} (in {directory.config_file}, the copy of --config)", error.hint
        ) from None
    memory_mib = resources.parse_memory_mib(labels[MEMORY_LABEL])
    return Share(memory_mib, resources.parse_gpus(labels.get(GPUS_LABEL, "")), slots)
