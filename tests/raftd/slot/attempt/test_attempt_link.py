"""How a slot attributes a failure to its own disk."""

import errno
from pathlib import Path
from typing import cast

import pytest

from raftd.slot.attempt.attempt_link import AttemptLink
from raftd.slot.protocol.channel import Channel
from raftd.slot.protocol.frames import AttemptReport


@pytest.mark.parametrize(
    ("error_code", "is_disk_error"), [(errno.EIO, True), (errno.ESTALE, True), (errno.EACCES, False)]
)
def test_errno_decides_whether_the_disk_is_blamed(
    tmp_path: Path, error_code: int, is_disk_error: bool
) -> None:
    link = AttemptLink(cast("Channel", None), tmp_path)  # the diagnosis sends nothing
    report = link.diagnose(AttemptReport("1.1", "failed"), OSError(error_code, "failed"))
    assert report.disk_error is is_disk_error
