"""Records where an SSH node keeps its files. `raftctl.cluster.hosts` writes and reads the record."""

from raftctl.base.record import Record
from raftctl.discovery.cluster_record import ClusterRecord


class HostFile(Record):
    """The ``host.json`` schema. The file is written before an SSH node's first start.

    Attributes:
        ssh: the destination, ``[USER@]HOST``.
        path: the trailing components of the node's remote directory.
    """

    ssh: str
    path: str

    @classmethod
    def for_node(cls, record: ClusterRecord, name: str) -> "HostFile":
        """Return the location of a cluster's node."""
        return cls(record.node(name).ssh, f"{record.name}-{record.cluster_id}/{name}")
