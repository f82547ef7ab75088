"""Record encoding."""

from concurrent.futures import ThreadPoolExecutor

from raftd.scheduler.state.model import TaskSpec
from raftd.spec.encoding import encode
from tests.support.threads import frequent_thread_switches


def test_encode_is_thread_safe() -> None:
    """A backup encodes tasks on a worker thread while the event loop encodes log entries."""
    specs = [TaskSpec("noop", args=("x" * length,)) for length in range(4)]
    expected = [{encode(spec)} for spec in specs]

    def distinct_encodings(spec: TaskSpec) -> set[bytes]:
        return {encode(spec) for _ in range(50_000)}

    with frequent_thread_switches(), ThreadPoolExecutor(len(specs)) as pool:
        assert list(pool.map(distinct_encodings, specs)) == expected
