"""A User-Mode Linux machine whose power can be cut. It sees the host's files read-only, and has no external network.

A cut is a SIGKILL to the guest kernel, which loses its page cache. It strikes during a disk flush, when most is at
stake. The disks lose their write caches too: ``write_cache.c`` keeps an undo log of the blocks written since the last
flush, and a random subset of them is rolled back. That yields torn and reordered writes.

The disks are loop devices on host files, because the ubd driver of Linux 6.1 does not pass flushes on to the host.
"""

import os
import random
import shlex
import shutil
import signal
import struct
import subprocess
import sys
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from tests.support import ROOT

SOURCES = Path(__file__).parent
BOOT_TIMEOUT_S = 900
DISK_BYTES = 4 << 30
UNDO_RECORD = struct.Struct("q4096s")
"""A block's offset and previous contents."""
LOSS_PROBABILITIES = (0.1, 0.5, 1.0)
MOUNT_OPTIONS = f"loop,data=writeback,noauto_da_alloc,commit={BOOT_TIMEOUT_S}"
"""Disables the ext4 features that protect programs from a missing fsync."""
KERNEL_OPTIONS = ("mem=2G", "rootfstype=hostfs", "rootflags=/", "ro", "con=null", "con0=null,fd:1", "quiet")


class GuestFailed(Exception):
    """The guest stopped without a power cut. The message is its output."""


@dataclass(frozen=True)
class Machine:
    """A machine's files. `directory` has the same path on the host and in the guest, and is unaffected by cuts."""

    directory: Path

    def _image(self, disk: int) -> Path:
        return self.directory / f"disk{disk}.img"

    # --- on the host ---

    def create(self, disk_count: int) -> None:
        """Build the write cache and format the disks."""
        library = self.directory / "write_cache.so"
        subprocess.run(
            ["cc", "-O2", "-shared", "-fPIC", "-o", library, SOURCES / "write_cache.c"], check=True
        )
        # The checkout's path may contain spaces, which would split a kernel option.
        shutil.copy(SOURCES / "init.sh", self.directory)
        for image in map(self._image, range(disk_count)):
            image.touch()
            os.truncate(image, DISK_BYTES)
            subprocess.run(["mkfs.ext4", "-q", "-E", "lazy_itable_init=0", image], check=True)

    def boot(self, module: str, *arguments: str) -> str:
        """Run one of this package's modules in the guest until it cuts the power, and return its output.

        The module's first argument is `directory`. Raises GuestFailed if it exits or hangs.
        """
        python = [sys.executable, "-u", "-m", f"{__package__}.{module}", str(self.directory), *arguments]
        (self.directory / "command").write_text(shlex.join(["env", f"PYTHONPATH={ROOT}", *python]))
        output = self.directory / "output"
        output.write_text("")
        console = self.directory / "console"
        if not self._run_kernel(console):
            raise GuestFailed(f"{output.read_text()}\nThe kernel's messages are in {console}")
        for image in self.directory.glob("disk*.img"):
            _lose_write_cache(image)
        return output.read_text()

    def _run_kernel(self, console: Path) -> bool:
        """Run the kernel until it stops or times out, and return whether its power was cut."""
        paths = (f"init={self.directory}/init.sh", f"uml_dir={self.directory}", f"MACHINE={self.directory}")
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.directory),
            "LD_PRELOAD": str(self.directory / "write_cache.so"),
            "LD_BIND_NOW": "1",  # lazy binding would overflow a kernel stack
        }
        # Each guest system call switches between two host processes, which is faster on a single core.
        core = random.choice(list(os.sched_getaffinity(0)))
        with console.open("wb") as log:
            kernel = subprocess.Popen(
                ["taskset", "--cpu-list", str(core), "linux.uml", *KERNEL_OPTIONS, *paths],
                cwd=self.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            was_killed = kernel.wait(BOOT_TIMEOUT_S) == -signal.SIGKILL
            return was_killed and (self.directory / "countdown").stat().st_size == 1
        except subprocess.TimeoutExpired:
            return False
        finally:
            with suppress(ProcessLookupError):  # a cut has killed the whole group
                os.killpg(kernel.pid, signal.SIGKILL)
            kernel.wait()

    # --- in the guest ---

    def mount(self, disk: int, path: Path) -> None:
        """Mount a disk, which replays its journal."""
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        subprocess.run(["mount", "-t", "ext4", "-o", MOUNT_OPTIONS, self._image(disk), path], check=True)

    def schedule_cut(self, max_flushes: int) -> None:
        """Cut the power during a random one of the next `max_flushes` disk flushes."""
        os.truncate(self.directory / "countdown", random.randint(1, max_flushes))

    def cancel_cut(self) -> None:
        """Cancel the scheduled cut, if any."""
        os.truncate(self.directory / "countdown", 0)

    def cut(self) -> NoReturn:
        """Cut the power now."""
        self.schedule_cut(max_flushes=1)
        with self._image(0).open("rb") as image:
            os.fsync(image.fileno())
        raise AssertionError("the machine survived a power cut")


def _lose_write_cache(image: Path) -> None:
    """Roll back a random subset of the unflushed blocks, each to one of its earlier versions."""
    versions = defaultdict(list)
    for offset, contents in UNDO_RECORD.iter_unpack(image.with_suffix(".undo").read_bytes()):
        versions[offset].append(contents)
    probability = random.choice(LOSS_PROBABILITIES)
    with image.open("r+b") as file:
        for offset, earlier in versions.items():
            if random.random() < probability:
                os.pwrite(file.fileno(), random.choice(earlier), offset)
