"""A directory tree that exceeds the limits on recursion, open descriptors and path length."""

import subprocess
import sys
from pathlib import Path

MAKE_DEEP_TREE = """
import os

for _ in range(2_500):
    os.mkdir("d")
    os.chdir("d")
open("file", "w").close()
"""


def make_deep_tree(directory: Path) -> None:
    """Create the tree in a directory."""
    subprocess.run([sys.executable, "-c", MAKE_DEEP_TREE], cwd=directory, check=True)
