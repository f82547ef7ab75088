"""The directory in which the program started, as far as raftctl can tell: its ``__init__`` imports this module."""

import os

try:
    START_DIRECTORY = os.getcwd()
except FileNotFoundError:  # it was deleted
    START_DIRECTORY = ""
