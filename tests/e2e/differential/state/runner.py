"""A script that runs the programs in some directories: ``python -P runner.py TARGET DIRECTORY...``.

For each, it prints a JSON line with the output and the error, if any. See ``programs.HEADER`` for the targets. Each
runs in a fork, which saves importing the SDK again. This script imports nothing from the tests, which would count as
the program's own modules.
"""

import contextlib
import io
import json
import multiprocessing
import os
import runpy
import shutil
import sys
import tempfile
from importlib import import_module
from pathlib import Path


def run_program(target: str, directory: str) -> None:
    os.chdir(directory)
    os.environ.update(json.loads(Path("environment.json").read_text()))
    sys.path.insert(0, directory)
    sys.argv = ["main.py", target]
    error = ""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        try:
            runpy.run_path(os.path.abspath("main.py"), run_name="__main__")
        except Exception as failure:
            error = f"{type(failure).__name__}: {failure}"
    print(json.dumps([output.getvalue().splitlines(), error]))


def main() -> None:
    _, target, *directories = sys.argv
    if target == "cluster":
        for name in ("raftctl.api.executor", "raftctl.calls.capture.snapshots", "joblib"):
            import_module(name)
    for directory in directories:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as copy:
            shutil.copytree(directory, copy, dirs_exist_ok=True)
            process = multiprocessing.get_context("fork").Process(target=run_program, args=(target, copy))
            process.start()
            process.join()
        if process.exitcode:
            sys.exit(f"the program in {directory} crashed")


if __name__ == "__main__":
    main()
