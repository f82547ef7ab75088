"""Forwarding of stdout, stderr and log records, compared with a forked process pool.

`run_both` runs a program with ``Executor`` bound to ``ProcessPoolExecutor``, then to ``RaftExecutor``. Two runs are
equal if their exit codes, stdout and files match; stderr is compared separately. Features that a pool does not have
are tested with `run_on_cluster`.
"""

import re

from tests.e2e.differential.compare import PYTHON, ReferenceTool
from tests.support.process_cluster import ProcessCluster

_COMMON = """
import concurrent.futures, logging, multiprocessing, os, sys

def pool(initializer=None):
    return Executor(1, multiprocessing.get_context("fork"), initializer)

def echo(text):
    print(text, flush=True)
"""
FORKED = ReferenceTool(
    PYTHON,
    reference_prelude=f"{_COMMON}Executor = concurrent.futures.ProcessPoolExecutor",
    cluster_prelude=f"{_COMMON}from raftctl import RaftExecutor as Executor",
)


def test_output_is_forwarded_once_before_result(cluster: ProcessCluster) -> None:
    program = r"""
        def work(size):
            os.write(1, b"raw \xff\n")
            os.system("echo child; echo child >&2")
            return bytes(size)

        with pool() as executor:
            for size in 1, 1_000_000:  # an inline result, and one that is stored as a blob
                echo(len(executor.submit(work, size).result()))
    """
    expected, actual = FORKED.run_both(cluster, program)
    assert expected.exit_code == 0
    assert actual == expected
    assert actual.stderr == expected.stderr


def test_output_of_failed_calls_is_forwarded_once(cluster: ProcessCluster) -> None:
    program = """
        LAST_ROW = 299

        def row(number):
            print("row", number, file=sys.stderr)
            if number == LAST_ROW:
                raise ValueError

        with pool() as executor:
            # The exception's notes must not quote the line that was already forwarded.
            error = executor.submit(row, LAST_ROW).exception()
            assert "    row" not in str(vars(error))

            # A map that fails at its last item still forwards every item's line.
            try:
                list(executor.map(row, range(LAST_ROW + 1)))
            except ValueError:
                echo("failed")
    """
    expected, actual = FORKED.run_both(cluster, program)
    assert expected.exit_code == 0
    assert actual == expected
    assert sorted(actual.stderr.splitlines()) == sorted(expected.stderr.splitlines())


def test_log_records_reach_caller_handlers_once(cluster: ProcessCluster) -> None:
    program = """
        def work():
            log = logging.getLogger("app")
            log.debug("debug", extra={"row": 1})
            # The message must be formatted only once, and its extra field is an arbitrary object.
            log.info("%s%%", 5, extra={"row": sys})
            log.error("failed", exc_info=KeyError(1), extra={"row": 2})

        def log_to_root():
            logging.info("root", extra={"row": 3})

        def run(function, initializer=None):
            with pool(initializer) as executor:
                executor.submit(function).result()

        # Logging is not configured, so only the error reaches stderr.
        run(work)

        # Only the worker has a handler.
        run(work, initializer=lambda: logging.basicConfig(level="INFO", format="initializer %(message)s"))

        # From here on, the caller logs to a file. `logging.info` must not add a handler for stderr.
        logging.basicConfig(filename="log", level="INFO", format="%(name)s %(funcName)s %(row)s %(message)s")
        run(log_to_root)

        # Calls follow the level of the caller's logger when it is set and when it is reset.
        for level in "DEBUG", "NOTSET":
            logging.getLogger("app").setLevel(level)
            run(work)

        # The worker replaces the caller's handler with its own for the same file.
        run(work, initializer=lambda: logging.basicConfig(filename="log", force=True))
    """
    expected, actual = FORKED.run_both(cluster, program)
    assert expected.exit_code == 0
    assert actual == expected
    assert actual.stderr == expected.stderr


def test_forwarding_can_be_disabled(cluster: ProcessCluster) -> None:
    program = """
        def succeed():
            echo("hidden")
            logging.getLogger("app").error("hidden")

        def fail():
            echo("hidden")
            raise ValueError

        with Executor(forward_output=False) as executor:
            executor.submit(succeed)
            executor.submit(fail)
    """
    actual = FORKED.run_on_cluster(cluster, program)
    assert actual.exit_code == 0, actual.stderr
    assert actual.stdout == ""
    assert actual.stderr == ""


def test_named_nested_and_dependent_calls_are_forwarded(cluster: ProcessCluster) -> None:
    program = """
        from raftctl import Client

        def parent():
            with Executor() as executor:
                executor.submit(echo, "nested").result()
            return "dependent"

        with Client() as client:
            client.gather(client.with_options(name=f"forward-{os.getpid()}").map(echo, ["named"]))

        with Executor() as executor:
            future = executor.submit(parent)
            executor.submit(echo, future).result()  # receives the future's result
    """
    actual = FORKED.run_on_cluster(cluster, program)
    assert actual.exit_code == 0, actual.stderr
    assert actual.stdout.split() == ["named", "nested", "dependent"]
    assert actual.stderr == ""


def test_only_output_beyond_size_limit_is_truncated(cluster: ProcessCluster) -> None:
    """A node keeps 1 MiB per stream. The 3,000 log records fit, but the 30 MB line does not."""
    program = """
        def log_many_records():
            for _ in range(3000):
                logging.getLogger("app").error("many")

        def print_huge_line():
            echo("x" * 30_000_000)

        with Executor() as executor:
            executor.submit(log_many_records).result()
            executor.submit(print_huge_line).result()
    """
    actual = FORKED.run_on_cluster(cluster, program)
    assert actual.exit_code == 0, actual.stderr
    assert actual.stdout.replace("x", "").strip() == ""
    assert 500_000 < actual.stdout.count("x") < 30_000_000

    *records, truncation_note = actual.stderr.splitlines()
    assert len(records) == actual.stderr.count("many") == 3000
    assert re.search(r"raftctl logs t\d+", truncation_note)


def test_call_succeeds_after_caller_closes_stdout(cluster: ProcessCluster) -> None:
    program = """
        with Executor() as executor:
            executor.submit(echo, "open").result()
            sys.stdout.close()
            executor.submit(echo, "closed").result()
    """
    actual = FORKED.run_on_cluster(cluster, program)
    assert actual.exit_code == 0, actual.stderr
    assert actual.stdout == "open\n"
    assert actual.stderr == ""


def test_records_survive_threads_forks_and_redirection(cluster: ProcessCluster) -> None:
    program = """
        def emit(letter):
            for _ in range(5):
                logging.error(letter * 10_000)  # too long for an atomic pipe write

        def work():
            # Redirect stderr to a file, then log from two child processes and two threads at once.
            os.dup2(os.open("redirected", os.O_WRONLY | os.O_CREAT), 2)
            with multiprocessing.get_context("fork").Pool(2) as children:
                pending = children.map_async(emit, "ab")
                with concurrent.futures.ThreadPoolExecutor() as threads:
                    threads.map(emit, "cd")
                pending.get()
            return os.fstat(2).st_size

        logging.basicConfig(stream=sys.stdout, format="%(message)s")
        with pool() as executor:
            redirected_bytes = executor.submit(work).result()
            assert redirected_bytes == 0
    """
    actual = FORKED.run_on_cluster(cluster, program)
    assert actual.exit_code == 0
    assert actual.stderr == ""
    assert sorted(actual.stdout.split()) == sorted(letter * 10_000 for letter in "abcd" * 5)


def test_crashed_and_cancelled_attempts_show_their_output(cluster: ProcessCluster) -> None:
    program = """
        import signal, raftctl
        from pathlib import Path

        os.mkfifo("waiting")

        def work():
            echo("started")
            # The first attempt crashes. The second sends its task id, and hangs until it is cancelled.
            if not os.path.exists("crashed"):
                os.mkdir("crashed")
                os._exit(3)
            Path("waiting").write_text(os.environ["RAFTD_TASK_ID"])
            while True:
                signal.pause()

        with raftctl.Client() as client:
            future = client.call(work)
            task_id = Path("waiting").read_text()  # blocks until the second attempt writes to the FIFO
            client.cancel(task_id)
            concurrent.futures.wait([future])
            echo(future.reason_code)
    """
    actual = FORKED.run_on_cluster(cluster, program)
    assert actual.stdout.split() == ["started", "started", "cancelled"], actual.stderr
    assert len(actual.stderr.splitlines()) == 2, "only the crash and the rerun are announced"
