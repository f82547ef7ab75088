"""A sample record of a local cluster."""

from raftctl.discovery.cluster_record import ClusterOptions, ClusterRecord, NodeRecord

RECORD = ClusterRecord(
    name="c",
    cluster_id="00000000000000aa",
    created_at="2026-11-24T00:00:00.000000Z",
    options=ClusterOptions(slots=2, allow=("shell",)),
    nodes=(NodeRecord("n1", "0000000000000001", port=4001), NodeRecord("n2", "0000000000000002", port=4002)),
    complete=False,
)
