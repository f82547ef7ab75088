"""The mixed workload's pool script: ``python pool_program.py JOURNAL``, in a directory with files in ``data``.

It edits each file once per pass, so a pass must see the changes of the previous one. It imports nothing from the tests,
because the pool would send those modules to the nodes.
"""

from __future__ import annotations

import os
import sys
import threading
from pathlib import Path

PASSES = (1, 2)
EDIT_S = 2.0
"""How long a call continues after its changes, so that faults interrupt attempts whose changes must be discarded."""


def edit(name: str, number: int, journal: str) -> int:
    """Copy a file, reverse and extend it in place, and append to the log. Return the working directory's inode."""
    with open(f"data/{name}", "r+b") as file:
        data = file.read()
        file.seek(0)
        file.write(data[::-1] + b"%d" % number)
    Path(f"data/{name}.{number}").write_bytes(data)
    with open("log", "a") as log:
        print(number, name, file=log)
    with open(journal, "a") as executions:  # outside the directory, so it also records the discarded attempts
        print(number, name, file=executions)
    threading.Event().wait(EDIT_S)
    return os.stat(".").st_ino


def main(journal: str) -> None:
    """Run the passes, and check that no call ran in this directory."""
    from raftctl import Pool  # lazy: the calls' processes need not load the SDK

    names = sorted(os.listdir("data"))
    with Pool(share=["data", "log"]) as pool:
        for number in PASSES:
            inodes = pool.starmap(edit, [(name, number, journal) for name in names])
            assert os.stat(".").st_ino not in inodes, "a call did not run in a private copy"


def compute_files(inputs: dict[str, bytes]) -> dict[str, bytes]:
    """Return the correct files afterwards, given the contents of ``data`` by name. The log's lines are sorted."""
    files = {"log": "".join(f"{number} {name}\n" for number in PASSES for name in sorted(inputs)).encode()}
    for name, original in inputs.items():
        data = original
        for number in PASSES:
            files[f"data/{name}.{number}"] = data
            data = data[::-1] + b"%d" % number
        files[f"data/{name}"] = data
    return files


if __name__ == "__main__":
    main(sys.argv[1])
