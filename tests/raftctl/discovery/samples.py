"""A sample record of a local cluster, and its files."""

from collections.abc import Sequence

from msgspec.structs import replace

from raftctl.cluster import join_files
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterOptions, ClusterRecord, NodeRecord
from raftd.security import join_file

RECORD = ClusterRecord(
    name="c",
    cluster_id="00000000000000aa",
    created_at="2026-11-24T00:00:00.000000Z",
    options=ClusterOptions(slots=2, allow=("shell",)),
    nodes=(NodeRecord("n1", "0000000000000001", port=4001), NodeRecord("n2", "0000000000000002", port=4002)),
    complete=False,
)
COMPLETE = replace(RECORD, complete=True)


def bootstrap(directory: ClusterDirectory) -> Sequence[join_file.JoinFile]:
    """Create the files of a cluster, and return the join files of its members."""
    directory.create(COMPLETE)
    files = join_files.prepare(directory.path, "c", ["127.0.0.1:4001", "127.0.0.1:4005"], allow=None)
    return list(files.values())
