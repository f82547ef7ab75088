"""Mutants for storage: the WAL, snapshots, node identity and task output."""

from __future__ import annotations

from tests.verification.mutants.mutant import SIMULATOR, TESTS, Edit, Mutant

WAL = "raftd/storage/wal.py"
SEGMENT = "raftd/storage/segment.py"
RECOVERY = "raftd/storage/replay.py"
SNAPSHOTS = "raftd/storage/snapshot_files.py"
DEFAULT_CHECKS = (SIMULATOR, TESTS)
CRASH_TESTS = (
    "tests/raftd/storage/test_wal_crash.py",
    "tests/raftd/storage/test_wal_corruption.py",
    "tests/raftd/storage/test_wal_disk_errors.py",
    "tests/raftd/storage/test_directory.py",
    "tests/raftd/storage/test_copied_directory.py",
    "tests/raftd/storage/test_incarnations.py",
)
SNAPSHOT_TESTS = (
    "tests/raftd/storage/test_compaction.py",
    "tests/raftd/storage/test_compaction_guards.py",
    "tests/raftd/storage/test_snapshot_files.py",
    "tests/raftd/storage/test_snapshot_install.py",
    "tests/raftd/storage/test_real_file_system.py",
    "tests/raftd/storage/test_compaction_histories.py",
)

_ROLL = """        file, chain = self._allocator.publish()
        self._file.pwrite(seal, self._offset)
        self._file.sync()
        self._file.close()
"""

MUTANTS = (
    Mutant(
        "merge corrupt logs by index alone",
        "a corrupt entry is taken from another log only if that log contains the same later entry",
        (
            Edit(
                "raftd/backup/log_merge.py",
                "        same_leader = EntryId(key.term, key.index - 1)\n",
                "        same_leader = next((it for it in self._entries if it.index == key.index - 1), START)\n",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/backup/test_salvage.py", "tests/raftd/backup/test_salvage_properties.py"),
    ),
    Mutant(
        "start with a log that lost acknowledged records",
        "a log that ends before its end mark is rejected, because records are missing",
        (Edit(WAL, "        check_end_mark(directory, scan, read_mark(fs, mark_path))\n", ""),),
        checks=(TESTS,),
        tests=("tests/raftd/storage/test_end_mark.py",),
    ),
    Mutant(
        "acknowledge without moving the end mark",
        "the end mark of the log moves before the node acknowledges the new records",
        (
            Edit(
                "raftd/node/log_writer.py",
                "acknowledges=ready.must_sync and bool(ready.messages_after_persist),",
                "acknowledges=False,",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/node/test_log_writer.py",),
    ),
    Mutant(
        "skip an fsync",
        "a record is synced before it is reported as durable",
        (
            Edit(
                WAL,
                "        self._file.pwrite(record, self._offset)\n        self._file.sync()\n",
                "        self._file.pwrite(record, self._offset)\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
    ),
    Mutant(
        "report a write before it is durable",
        "a write is reported as done only when this write and all earlier ones are durable",
        (
            Edit(
                "raftd/storage/writer_thread.py",
                "must_sync or bool(entries), install, acknowledges)\n        )\n",
                "must_sync or bool(entries), install, acknowledges)\n        )\n        self._on_done(ready_number)\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=("tests/raftd/storage/test_writer_thread.py",),
    ),
    Mutant(
        "continue to write after a failed fsync",
        "after a failed fsync nothing is written or synced again",
        (
            Edit(
                WAL,
                "        if self._failure is not None:\n            raise self._failure\n",
                "        return\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
    ),
    Mutant(
        "treat a torn record as corruption",
        "an unfinished last record is removed, because a crash explains it",
        (Edit(SEGMENT, "    return TornWrite(last_end)", '    return Corruption(offset, "a torn record")'),),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
        focus="interrupted writes",
    ),
    Mutant(
        "treat corruption as a torn record",
        "corruption that no crash explains stops the node",
        (
            Edit(
                SEGMENT,
                '        return Corruption(offset, "checksum mismatch in a complete record")',
                "        return TornWrite(last_end)",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
    ),
    Mutant(
        "do not zero a torn record",
        "a torn record is overwritten with zeros; otherwise it looks like corruption after the next record",
        (
            Edit(
                WAL,
                "    if torn is not None:\n        file.pwrite(bytes(torn.end - torn.offset), torn.offset)\n",
                '    if torn is not None and torn.end < 0:\n        file.pwrite(b"", torn.offset)\n',
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
        focus="interrupted writes",
    ),
    Mutant(
        "trust the page cache after a restart",
        "the last record is written and synced again before the log continues",
        (Edit(WAL, "    file.sync()\n    return file\n", "    return file\n"),),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
        focus="interrupted writes",
    ),
    Mutant(
        "keep replaced entries during replay",
        "an entry replaces the one at its index and all later ones",
        (
            Edit(
                RECOVERY,
                "        del self.entries[max(0, position) :]\n",
                "        del self.entries[max(0, position)]\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
        focus="short terms",
    ),
    Mutant(
        "seal before the next segment exists",
        "a segment is sealed only after the next one has its durable name",
        (
            Edit(
                WAL,
                _ROLL,
                "        self._file.pwrite(seal, self._offset)\n        self._file.sync()\n"
                "        file, chain = self._allocator.publish()\n        self._file.close()\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
        focus="interrupted writes",
    ),
    Mutant(
        "use the next segment before the seal is durable",
        "the seal is synced before the first record of the next segment",
        (
            Edit(
                WAL,
                "        self._file.pwrite(seal, self._offset)\n        self._file.sync()\n",
                "        self._file.pwrite(seal, self._offset)\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
        focus="interrupted writes",
    ),
    Mutant(
        "change segments without a seal",
        "every segment except the last one has a seal",
        (
            Edit(
                WAL,
                _ROLL,
                "        file, chain = self._allocator.publish()\n        self._file.close()\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
        focus="interrupted writes",
    ),
    Mutant(
        "skip the directory fsync after a segment rename",
        "a rename is durable after the directory fsync",
        (Edit(SEGMENT, "        self._fs.fsync_dir(self._directory)\n", ""),),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
        focus="interrupted writes",
    ),
    Mutant(
        "use an incarnation before it is durable",
        "no incarnation is used twice",
        (
            Edit(
                "raftd/storage/identity.py",
                "else data, 0)\n        file.sync()\n",
                "else data, 0)\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
    ),
    Mutant(
        "start twice with one incarnation",
        "every start has a new incarnation",
        (
            Edit(
                "raftd/storage/directory.py",
                "self._write_incarnation(self.incarnation + 1)",
                "self._write_incarnation(self.incarnation)",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=CRASH_TESTS,
    ),
    Mutant(
        "begin a segment without a hard state",
        "a compacted log still contains the term and the vote",
        (
            Edit(
                WAL,
                "return self._hard_state if update is None and not has_records else update",
                "return update",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "remove too many segments",
        "a segment is removed only if a snapshot covers all of its entries",
        (Edit(WAL, "self._segments[count + 1][1] - 1 <= index", "self._segments[count][1] - 1 <= index"),),
        checks=DEFAULT_CHECKS,
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "remove the newest segments first",
        "segments are removed oldest first, so that a crash leaves no gap",
        (
            Edit(
                WAL, "for path, _ in self._segments[:count]:", "for path, _ in self._segments[:count][::-1]:"
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "remove segments without the directory fsync",
        "the removal of each segment is durable before the next one",
        (
            Edit(
                WAL,
                "                # Sync after each file, so that a crash cannot leave a gap.\n"
                "                self._fs.fsync_dir(self._directory)\n",
                "",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "remove the old log before the snapshot's record",
        "the old log is removed after the first record of the new one is durable",
        (
            Edit(
                WAL,
                "        base = (snapshot.index, snapshot.term)\n",
                "        base = (snapshot.index, snapshot.term)\n"
                "        self.remove_segments(len(self._segments) - 1)\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "rename a snapshot before it is synced",
        "a snapshot with its final name is complete",
        (
            Edit(
                SNAPSHOTS,
                "            file.sync()\n            file.close()\n",
                "            file.close()\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "skip the directory fsync after a snapshot rename",
        "a snapshot is used only after its name is durable",
        (
            Edit(
                SNAPSHOTS,
                "                writer.mark_published(snapshot)\n                self.fs.fsync_dir(self._directory)\n",
                "                writer.mark_published(snapshot)\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "accept a corrupt snapshot",
        "every block is verified before it is used",
        (
            Edit(
                SNAPSHOTS,
                '            raise CorruptStore(self._path, start, "block checksum mismatch")\n',
                "            pass\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "start with a gap between snapshot and log",
        "a compacted log needs a snapshot that covers the removed entries",
        (
            Edit(
                "raftd/storage/directory.py",
                "        if recovered.base_index:\n            raise",
                "        if recovered.base_index < 0:\n            raise",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "do not sync output batches",
        "finished output survives a power failure",
        (
            Edit(
                "raftd/output/batches.py",
                "replacing(path, mode=0o600)",
                "replacing(path, mode=0o600, durable=False)",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/output/test_sync.py",),
    ),
    Mutant(
        "trust unsynced output after a reboot",
        "zeros from a power failure are never served as output",
        (Edit("raftd/output/recovery.py", "marker.read_bytes() == boot_id.encode()", "marker.read_bytes()"),),
        checks=(TESTS,),
        tests=("tests/raftd/output/test_sync.py",),
    ),
    Mutant(
        "keep a short output replica",
        "a short replica never hides a longer one",
        (Edit("raftd/output/batches.py", "piece.start, piece.size)\n", "piece.start, 1)\n"),),
        checks=(TESTS,),
        tests=("tests/raftd/output/test_replicas.py",),
    ),
)
