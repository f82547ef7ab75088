"""The umask and the limits that tasks get from the program that submits them."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator

import pytest

from raftctl.client.program.process_limits import process_limits


@pytest.fixture(autouse=True)
def restored_umask() -> Iterator[None]:
    """Restore the umask after the test."""
    umask = os.umask(0o022)
    yield
    os.umask(umask)


def test_changes_are_noticed() -> None:
    first = process_limits()
    assert first.umask == 0o022
    assert process_limits() == first
    os.umask(0o027)
    assert process_limits().umask == 0o027
    soft, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, hard))
    try:
        assert process_limits().limits["RLIMIT_CORE"] == (0, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_CORE, (soft, hard))


def test_finding_the_umask_does_not_change_it() -> None:
    process_limits()
    os.umask(0o026)
    assert process_limits().umask == 0o026
    assert os.umask(0o022) == 0o026
