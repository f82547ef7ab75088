"""Mutants of client guarantees: no duplicate execution, correctly attributed results and complete backups."""

from __future__ import annotations

from tests.verification.mutants.mutant import TESTS, Edit, Mutant

SESSIONS = "raftd/leader/attach/manager.py"

MUTANTS = (
    Mutant(
        "reapply unchanged library settings",
        "an initializer's library setting persists until the client changes it",
        (
            Edit(
                "raftd/calls/state/library_settings.py",
                "if values.get(name) != previous.get(name):",
                "if True:",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/calls/state/test_library_settings.py",),
    ),
    Mutant(
        "cancel named calls on Ctrl-C",
        "an interrupt cancels only the calls that nobody can collect",
        (Edit("raftctl/calls/interrupts.py", "not state_of(future).is_named and ", ""),),
        checks=(TESTS,),
        tests=("tests/raftctl/calls/test_interrupts.py",),
    ),
    Mutant(
        "resolve a graph task's name to earlier work",
        "graph tasks refer to each other only by key",
        (Edit("raftctl/client/reads/dependencies.py", "if name in self._keys_by_name:", "if False:"),),
        checks=(TESTS,),
        tests=("tests/raftctl/client/test_graph_errors.py",),
    ),
    Mutant(
        "drop the condition of a graph edge",
        "a graph key takes the same conditions as any other dependency",
        (
            Edit(
                "raftctl/client/reads/dependencies.py",
                "Edge(positions[reference], dependency.condition)",
                "Edge(positions[reference], dependency.condition.OK)",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftctl/commands/submit/test_submission.py",),
    ),
    Mutant(
        "confirm a destructive key with any key",
        "the watch kills or cancels only after y",
        (Edit("raftctl/commands/status/controller.py", 'key in ("y", "Y")', 'key != "n"'),),
        checks=(TESTS,),
        tests=("tests/raftctl/commands/status/test_controller.py",),
    ),
    Mutant(
        "keep the stream of an unreachable node",
        "an unreachable node reconciles its attempts before it gets a new lease",
        (Edit(SESSIONS, "elif effect.change is NodeChange.UNREACHABLE:", "elif False:"),),
        checks=(TESTS,),
        tests=("tests/raftd/leader/test_leadership.py",),
    ),
    Mutant(
        "accept an attempt's result from any node",
        "only the node that runs an attempt may report its result",
        (
            Edit(
                "raftd/leader/attach/results.py",
                "a.token == report.token and a.node == name",
                "a.token == report.token",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/leader/attach/test_reports.py",),
    ),
    Mutant(
        "give a rejected call a new request id",
        "a call has one request id, however often it is sent",
        (
            Edit(
                "raftctl/client/stream/core.py",
                "        elif error.retryable:\n",
                '        elif error.retryable:\n            self._sent.pop(task.request_id).request_id = ""\n',
            ),
        ),
        checks=(TESTS,),
        tests=(
            "tests/raftctl/client/stream/test_core.py",
            "tests/raftctl/client/stream/test_core_interleavings.py",
        ),
    ),
    Mutant(
        "ignore a renewal for slots that have outlived a lease",
        "while the node has a lease, the supervisor kills no slot because of an earlier one",
        (Edit("raftd/executor/supervisor.py", "slot.lease_expired = False", "pass"),),
        checks=(TESTS,),
        tests=("tests/raftd/executor/test_supervisor_steps.py",),
    ),
    Mutant(
        "capture the backup state before the read barrier",
        "a backup contains everything that was acknowledged before it began",
        (
            Edit(
                "raftd/backup/create.py",
                "await self._read_barrier()\n        state = self._state()\n",
                "state = self._state()\n        await self._read_barrier()\n",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/backup/test_create.py",),
    ),
    Mutant(
        "stop reading output at a stale member's last attempt",
        "the final attempt's output is delivered",
        (Edit("raftctl/client/reads/output_events.py", " and (is_last or _is_final(update))", ""),),
        checks=(TESTS,),
        tests=("tests/raftctl/client/reads/test_output_events.py",),
    ),
    Mutant(
        "requeue a Dask task that already ran",
        "each task of a Dask graph runs once",
        (Edit("raftctl/backends/dask/dask_core.py", "batch[len(durations_s) :]", "batch[1:]"),),
        checks=(TESTS,),
        tests=("tests/raftctl/backends/dask/test_dask_core.py",),
    ),
    Mutant(
        "resend a cancelled chunk",
        "calls whose task was cancelled do not run",
        (
            Edit(
                "raftctl/calls/maps/chunks.py",
                "TaskCancelled | errors.DirectoryError",
                "errors.DirectoryError",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftctl/calls/maps/test_chunks.py",),
    ),
    Mutant(
        "continue a chunk in a forked child",
        "each call of a chunk runs once",
        (Edit("raftd/calls/wrappers/chunks.py", "RESULTS_BYTES or os.getpid() != pid", "RESULTS_BYTES"),),
        checks=(TESTS,),
        tests=("tests/raftctl/calls/maps/test_chunks.py",),
    ),
    Mutant(
        "keep watching after a gap",
        "a watcher rereads the state when it has missed events",
        (Edit("raftctl/client/reads/watch.py", "if batch.gap:", "if False:"),),
        checks=(TESTS,),
        tests=("tests/raftctl/calls/maps/test_named_map.py",),
    ),
    Mutant(
        "let a chunk with failed items succeed",
        "an item's exception reaches its future and fails its task",
        (Edit("raftd/calls/wrappers/chunks.py", "if errors:", "if False:"),),
        checks=(TESTS,),
        tests=("tests/raftctl/calls/maps/test_fixed_chunks.py",),
    ),
    Mutant(
        "pickle an SDK class by its internal module",
        "pickles name only raftd.tasks and raftd.errors",
        (Edit("raftd/calls/pickling/pickles.py", "if _is_sdk_class(cls):", "if False:"),),
        checks=(TESTS,),
        tests=("tests/compatibility/test_samples.py",),
    ),
    Mutant(
        "return a result before its output",
        "a call's output is printed before its future completes",
        (
            Edit(
                "raftctl/calls/output/forwarding.py",
                "task.completions.append((future, end, data))",
                "set_outcome(future, end, data)",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftctl/calls/output/test_forwarding.py",),
    ),
    Mutant(
        "omit running tasks on a resumed stream",
        "a call that starts during a failover has live output",
        (Edit("raftd/services/scheduler/run_stream.py", "self.started(task)", "pass"),),
        checks=(TESTS,),
        tests=("tests/raftd/services/scheduler/test_run_stream.py",),
    ),
    Mutant(
        "tolerate a node that requires a restart",
        "a node that awaits a restart degrades the cluster",
        (
            Edit(
                "raftctl/client/reads/health.py",
                "REQUIRED, INFO if node.is_in_pool else ERROR",
                "REQUIRED, INFO",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftctl/commands/status/test_command.py",),
    ),
)
