"""The control experiment, without a cluster: the first boot writes three files; the second lists the intact ones."""

import mmap
import os
import sys
from pathlib import Path

from tests.verification.power_cut.machine import Machine

CONTENTS = b"x" * (1 << 20)


def write_files(directory: Path) -> None:
    """Leave one file's contents on the disk, one's in the page cache, and one's in the disk's write cache."""
    for name in ("synced", "page-cache", "disk-cache"):
        (directory / name).write_bytes(bytes(len(CONTENTS)))
    os.sync()
    for name, flag in (("synced", os.O_SYNC), ("page-cache", 0), ("disk-cache", os.O_DIRECT)):
        fd = os.open(directory / name, os.O_WRONLY | flag)
        with mmap.mmap(-1, len(CONTENTS)) as aligned_buffer:  # for O_DIRECT
            aligned_buffer.write(CONTENTS)
            os.write(fd, aligned_buffer)
        os.close(fd)


def main(directory: str, step: str) -> None:
    """Run the step ``write`` or ``read``, print the names of the intact files, and cut the power."""
    machine = Machine(Path(directory))
    disk = machine.directory / "mount"
    machine.mount(0, disk)
    if step == "write":
        write_files(disk)
    for path in sorted(disk.iterdir()):
        if path.is_file() and path.read_bytes() == CONTENTS:
            print(path.name)
    machine.cut()


if __name__ == "__main__":
    main(*sys.argv[1:])
