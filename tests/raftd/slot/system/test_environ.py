"""Tests for updating an interpreter's environment variables between attempts."""

import os
import subprocess
from collections.abc import Iterator

import pytest

from raftd.slot.attempt.launch import Environment
from scripts.lib.bench.processes import resident_mib

NAME = b"VARIES_PER_ATTEMPT"


@pytest.fixture
def environment() -> Iterator[Environment]:
    environment = Environment()
    yield environment
    os.environb.pop(NAME, None)


def read_in_child() -> bytes:
    """Return the value in libc's environment, which ``os.environ`` does not consult."""
    return subprocess.check_output([b"printenv", NAME]).removesuffix(b"\n")


@pytest.mark.requires(files=["/proc/self/stat"])
def test_replaced_values_do_not_accumulate(environment: Environment) -> None:
    value_count = 64
    one_mib = b"x" * 2**20
    before_mib = resident_mib(os.getpid())
    for serial in range(value_count):
        environment.set(environment.original | {NAME: b"%d" % serial + one_mib})
    assert resident_mib(os.getpid()) - before_mib < value_count / 4


def test_children_inherit_longer_and_shorter_values(environment: Environment) -> None:
    for value in (b"first", b"longer" * 100, b"a=\xff", b""):
        environment.set(environment.original | {NAME: value})
        assert read_in_child() == value


def test_variable_is_restored_after_task_changed_it(environment: Environment) -> None:
    env = environment.original | {NAME: b"from the submitter"}
    environment.set(env)
    os.environb[NAME] = b"from the task"
    environment.set(env)
    assert read_in_child() == b"from the submitter"


@pytest.mark.parametrize(("name", "value"), [(b"", b"1"), (b"A=B", b"1"), (b"A\0B", b"1"), (NAME, b"1\0")])
def test_invalid_variable_is_rejected(environment: Environment, name: bytes, value: bytes) -> None:
    with pytest.raises(ValueError, match="invalid environment variable"):
        environment.set(environment.original | {name: value})
