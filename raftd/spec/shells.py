"""The shells that clients and nodes recognize in a task's arguments, and their options."""

SHELLS = ("sh", "bash", "dash", "ksh", "zsh")
"""A script passed to one of these needs no shebang or execute permission, but still needs Unix line endings."""

USER_SHELLS = {"bash": "--norc", "zsh": "--no-rcs"}
"""Shells that can stand in for sh, with the option that skips their rc files, which could change ``PATH``."""

NOUNSET_PREFIX = "set -u; "
"""Precedes a job array's quoted command line, so that an unset variable fails the task. Titles omit it."""
