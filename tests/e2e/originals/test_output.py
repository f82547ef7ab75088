"""Forwarding of stdout, stderr and log records, compared with a forked process pool."""

import re

from tests.e2e.originals.compare import PYTHON, ReferenceTool
from tests.support.process_cluster import ProcessCluster

_COMMON = """
import concurrent.futures, logging, multiprocessing, os, sys
def pool(*args): return Executor(1, multiprocessing.get_context("fork"), *args)
def say(text): print(text, flush=True)
"""
FORKED = ReferenceTool(
    PYTHON,
    reference_prelude=f"{_COMMON}Executor = concurrent.futures.ProcessPoolExecutor",
    cluster_prelude=f"{_COMMON}from raftctl import RaftExecutor as Executor",
)


def test_output_appears_once_and_before_the_result(shared_pair: ProcessCluster) -> None:
    program = r"""
        def work(size):
            os.write(1, b"raw \xff\n"); os.system("echo child; echo child >&2")
            return bytes(size)
        def row(i):
            print("row", i, file=sys.stderr)
            return 1 / (299 - i)
        with pool() as executor:
            for size in 1, 256 * 1024 - 30, 1_000_000:  # the output pushes the second beyond the report limit
                say(len(executor.submit(work, size).result()))
            say("    row" in str(vars(executor.submit(row, 299).exception())))
            try: list(executor.map(row, range(300)))
            except ZeroDivisionError: say("failed")
    """
    expected, actual = FORKED.run_both(shared_pair, program)
    assert (expected.exit_code, actual) == (0, expected)
    assert sorted(actual.stderr.splitlines()) == sorted(expected.stderr.splitlines())


def test_log_records_reach_the_callers_handlers_once(shared_pair: ProcessCluster) -> None:
    program = """
        def work():
            log = logging.getLogger("app")
            log.debug("debug", extra={"row": 1}); log.info("%s%%", 5, extra={"row": sys})
            log.error("failed", exc_info=KeyError(1), extra={"row": 2})
        def root(): logging.info("root", extra={"row": 3})
        def run(function, *args):
            with pool(*args) as executor: executor.submit(function).result()
        run(work)
        run(work, lambda: logging.basicConfig(level="INFO", format="initializer %(message)s"))
        logging.basicConfig(filename="log", level="INFO", format="%(name)s %(funcName)s %(row)s %(message)s")
        run(root)
        for level in "DEBUG", "NOTSET":
            logging.getLogger("app").setLevel(level)
            run(work)
        run(work, lambda: logging.basicConfig(filename="log", force=True))
    """
    expected, actual = FORKED.run_both(shared_pair, program)
    assert (expected.exit_code, actual, actual.stderr) == (0, expected, expected.stderr)


def test_options_nesting_and_limits(shared_pair: ProcessCluster) -> None:
    program = r"""
        def nested():
            with Executor() as executor: executor.submit(say, "nested").result()
        with Executor(forward_output=False) as executor:
            executor.submit(lambda: (say("hidden"), logging.getLogger("app").error("hidden")))
            assert "excerpt" in str(executor.submit(lambda: say("excerpt") + 1).exception().__notes__)
        with Executor(name=f"forward-{os.getpid()}") as executor:
            list(executor.map(say, ["named"]))
        with Executor() as executor:
            executor.submit(say, executor.submit(nested)).result()
            executor.submit(lambda: [logging.getLogger("app").error("many") for _ in range(3000)]).result()
            executor.submit(lambda: say("x" * 3_000_000)).result()
            sys.stdout.close()
            executor.submit(say, "closed").result()
    """
    actual = FORKED.run_on_cluster(shared_pair, program)
    assert actual.exit_code == 0, actual.stderr
    assert actual.stdout.split() == ["named", "nested", "None", "x" * 256 * 1024]
    *records, note = actual.stderr.splitlines()
    assert len(records) == actual.stderr.count("many") == 3000
    assert re.search(r"2737857 bytes.*raftctl logs t\d+", note)
