"""Log and state corruption.

A node truncates a torn final record and refuses to start on any other corruption. A node whose state has diverged exits
at the next state comparison.
"""

from pathlib import Path

from raftd.base.filesystem import RealFileSystem
from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.storage.segment import SECTOR_BYTES, WalRecord, decode_header, scan_record
from raftd.storage.snapshot_files import open_snapshots
from tests.e2e.writes import isolate_during_writes
from tests.support.process_cluster import STABLE_LEADER_CONFIG, ClusterFactory, ProcessCluster
from tests.support.waiting import wait_until


def segments(cluster: ProcessCluster, node: str) -> list[Path]:
    """Return a node's log segments, oldest first."""
    return sorted((cluster.directory / node / "data").rglob("*.wal"))


def used_bytes(segment: Path) -> int:
    """Return a segment's length without its zero padding."""
    return len(segment.read_bytes().rstrip(b"\0"))


def tear_last_large_record(segment: Path) -> None:
    """Zero a segment from the final sector of its last multi-sector record.

    Smaller records may follow that one, such as a lease expiry. They cannot be torn, because sector writes are atomic.
    """
    data = segment.read_bytes()
    _, chain = decode_header(data)
    offset, number, final_sectors = SECTOR_BYTES, 1, []
    while isinstance(record := scan_record(data, offset, number=number, chain=chain), WalRecord):
        if record.end - offset > SECTOR_BYTES:
            final_sectors.append(record.end - SECTOR_BYTES)
        offset, number, chain = record.end, number + 1, record.chain
    segment.write_bytes(data[: final_sectors[-1]].ljust(len(data), b"\0"))


def test_a_flipped_bit_stops_only_its_node_and_the_error_has_advice(cluster: ClusterFactory) -> None:
    made = cluster(3)
    made.run("submit", "noop", "--array", "0-49", "--wait")
    victim = next(name for name in ("n1", "n2", "n3") if name != made.leader())
    made.run("node", "stop", victim)
    segment = segments(made, victim)[0]
    with segment.open("r+b") as file:
        place = used_bytes(segment) // 2
        file.seek(place)
        byte = file.read(1)
        file.seek(place)
        file.write(bytes([byte[0] ^ 0x10]))
    refused = made.run("node", "start", victim, code=1)
    assert f"corruption in {segment}" in refused.stderr
    assert f"try: raftctl node replace {victim}" in refused.stderr
    assert f"{victim} exited during startup (exit code 3)" in refused.stderr
    assert made.json("submit", "noop", "--wait")["state"] == "succeeded"
    again = made.run("node", "start", victim, code=1)
    assert segment.name in again.stderr, "the damaged log is not changed"


def test_a_torn_last_record_is_removed_and_the_node_starts(
    cluster: ClusterFactory, patient: tuple[str, str]
) -> None:
    """The node may remove the record, because it has never acknowledged it.

    The node was an isolated leader when it wrote the record, and was then killed.
    """
    made = cluster(3, *patient)
    made.run("submit", "noop", "--array", "0-49", "--wait")
    victim = made.leader()
    written = isolate_during_writes(made, victim, payload=bytes(range(1, 251)) * 10)
    made.run("kill", victim)
    tear_last_large_record(segments(made, victim)[-1])
    made.run("heal")
    made.run("node", "start", victim)
    assert "torn write at the end of the log" in made.run("node", "logs", victim).stdout

    def level() -> bool:
        nodes = made.json("raft", "status")["nodes"]
        return len({(node["commit_index"], node["last_index"]) for node in nodes}) == 1

    wait_until(level, 30, "it has caught up")
    made.run("submit", "noop", "--wait")
    known = {task["request_id"] for task in made.tasks()}
    assert written.acknowledged <= known
    assert not written.after_isolation & known


def test_a_node_that_lost_acknowledged_entries_is_refused_and_replaced(
    cluster: ClusterFactory,
) -> None:
    """Before the damaged node starts, a new leader is elected, which does not know what that node has acknowledged."""
    made = cluster(3)
    made.run("submit", "noop", "--array", "0-11", "--wait")
    leader = made.leader()
    victim, heir = (name for name in ("n1", "n2", "n3") if name != leader)
    made.run("kill", victim)
    segment = segments(made, victim)[-1]
    used_sectors = -(-used_bytes(segment) // SECTOR_BYTES)
    with segment.open("r+b") as file:
        # Keep the first half, which contains a hard state (term and vote). Without one, the node reports another error.
        lost_sectors = used_sectors // 2
        file.seek((used_sectors - lost_sectors) * SECTOR_BYTES)
        file.write(bytes(lost_sectors * SECTOR_BYTES))
    made.run("raft", "transfer-leader", heir)
    refused = made.run("node", "start", victim, code=1)
    assert "lost acknowledged entries or votes" in refused.stderr
    assert f"try: raftctl node replace {victim}" in refused.stderr
    checked = made.run("status", "--check", code=7)
    assert victim in checked.stdout
    made.run("node", "replace", victim)
    wait_until(lambda: made.run("status", "--check", code=None).code == 0, 30, "the cluster is whole again")


def change_state(cluster: ProcessCluster, node: str) -> None:
    """Alter the state in a stopped node's snapshot, keeping all checksums valid."""
    cluster_id = int(cluster.status()["cluster_id"], 16)
    files = open_snapshots(RealFileSystem(), str(cluster.directory / node / "data" / "snapshots"), cluster_id)
    snapshot = files.newest
    assert snapshot is not None
    reader = files.open(snapshot)
    state = decode_snapshot(iter(lambda: reader.read(1 << 20), b""))
    reader.close()
    state.kinds["changed by hand"] = None
    changed = files.begin(snapshot.index, snapshot.term, snapshot.configuration, received=False)
    for part in encode_snapshot(state.freeze()):
        changed.write(part)
    changed.finish()
    files.publish(changed)


def test_a_node_with_a_changed_state_ends_and_is_replaced(cluster: ClusterFactory, tmp_path: Path) -> None:
    settings = tmp_path / "settings.toml"
    settings.write_text(f"{STABLE_LEADER_CONFIG}consistency_check_interval = 1\n")
    made = cluster(3, "--config", str(settings))
    victim = next(name for name in ("n1", "n2", "n3") if name != made.leader())
    made.run("raft", "snapshot", victim)
    made.run("node", "stop", victim)
    change_state(made, victim)
    made.run("node", "start", victim, code=None)  # the node may end before it is ready
    advice = f"{victim} exited because its state diverged from the majority"
    wait_until(lambda: advice in made.run("doctor", code=None).stdout, 60, "the node has ended")
    refused = made.run("node", "start", victim, code=1)
    assert "state diverges from the majority" in refused.stderr
    assert f"try: raftctl node replace {victim}" in refused.stderr
    made.run("node", "replace", victim)
    wait_until(lambda: made.run("status", "--check", code=None).code == 0, 30, "the cluster is whole again")
