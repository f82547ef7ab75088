"""Forwarding of stdout, stderr and log records, compared with a forked process pool."""

import re

from tests.e2e.differential.compare import PYTHON, ReferenceTool
from tests.support.process_cluster import ProcessCluster

_COMMON = """
import concurrent.futures, logging, multiprocessing, os, sys

def pool(*args):
    return Executor(1, multiprocessing.get_context("fork"), *args)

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

        def row(i):
            print("row", i, file=sys.stderr)
            return 1 / (299 - i)

        with pool() as executor:
            for size in 1, 1_000_000:
                echo(len(executor.submit(work, size).result()))
            echo("    row" in str(vars(executor.submit(row, 299).exception())))
            try:
                list(executor.map(row, range(300)))
            except ZeroDivisionError:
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
            log.info("%s%%", 5, extra={"row": sys})
            log.error("failed", exc_info=KeyError(1), extra={"row": 2})

        def root():
            logging.info("root", extra={"row": 3})

        def run(function, *args):
            with pool(*args) as executor:
                executor.submit(function).result()

        run(work)
        run(work, lambda: logging.basicConfig(level="INFO", format="initializer %(message)s"))
        logging.basicConfig(filename="log", level="INFO", format="%(name)s %(funcName)s %(row)s %(message)s")
        run(root)
        for level in "DEBUG", "NOTSET":
            logging.getLogger("app").setLevel(level)
            run(work)
        run(work, lambda: logging.basicConfig(filename="log", force=True))
    """
    expected, actual = FORKED.run_both(cluster, program)
    assert expected.exit_code == 0
    assert actual == expected
    assert actual.stderr == expected.stderr


def test_forwarding_respects_options_and_size_limit(cluster: ProcessCluster) -> None:
    program = r"""
        def nested():
            with Executor() as executor:
                executor.submit(echo, "nested").result()

        with Executor(forward_output=False) as executor:
            executor.submit(lambda: (echo("hidden"), logging.getLogger("app").error("hidden")))
            executor.submit(lambda: echo("hidden") + 1)
        from raftctl import Client

        with Client() as client:
            client.gather(client.with_options(name=f"forward-{os.getpid()}").map(echo, ["named"]))
        with Executor() as executor:
            executor.submit(echo, executor.submit(nested)).result()
            executor.submit(lambda: [logging.getLogger("app").error("many") for _ in range(3000)]).result()
            executor.submit(lambda: echo("x" * 30_000_000)).result()
            sys.stdout.close()
            executor.submit(echo, "closed").result()
    """
    actual = FORKED.run_on_cluster(cluster, program)
    assert actual.exit_code == 0, actual.stderr
    assert actual.stdout.replace("x", "").split() == ["named", "nested", "None"]

    # The 30 MB line is truncated, and a note points to the task's log.
    assert 500_000 < actual.stdout.count("x") < 30_000_000
    *records, note = actual.stderr.splitlines()
    assert len(records) == actual.stderr.count("many") == 3000
    assert re.search(r"raftctl logs t\d+", note)


def test_records_survive_threads_forks_and_redirection(cluster: ProcessCluster) -> None:
    program = """
        def emit(letter):
            for _ in range(5):
                logging.error(letter * 10_000)

        def work():
            os.dup2(os.open("redirected", os.O_WRONLY | os.O_CREAT), 2)
            with multiprocessing.get_context("fork").Pool(2) as children:
                pending = children.map_async(emit, "ab")
                with concurrent.futures.ThreadPoolExecutor() as threads:
                    threads.map(emit, "cd")
                pending.get()
            return os.fstat(2).st_size

        logging.basicConfig(stream=sys.stdout, format="%(message)s")
        with pool() as executor:
            assert executor.submit(work).result() == 0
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
            if not os.path.exists("crashed"):
                os.mkdir("crashed")
                os._exit(3)
            Path("waiting").write_text(os.environ["RAFTD_TASK_ID"])
            while True:
                signal.pause()

        with raftctl.Client() as client:
            future = client.call(work)
            client.cancel(Path("waiting").read_text())
            concurrent.futures.wait([future])
            echo(future.reason_code)
    """
    actual = FORKED.run_on_cluster(cluster, program)
    assert actual.stdout.split() == ["started", "started", "cancelled"], actual.stderr
    assert len(actual.stderr.splitlines()) == 2, "only the crash and the rerun are announced"
