"""A task's connection to its slot, for tests without a slot."""

from __future__ import annotations

from pathlib import Path


class FakeLink:
    """Records progress, and provides files and a working directory. Implements ``context.Link``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.fractions: list[float] = []

    def progress(self, fraction: float, message: str) -> None:
        self.fractions.append(fraction)

    def fetch_blob(self, digest: str) -> Path:
        return self.directory / digest

    def store_blob(
        self, source: bytes | Path, *, is_intermediate: bool = False, is_temporary: bool = False
    ) -> str:
        return "0" * 64

    def report_claim(self, size_bytes: int) -> None:
        pass

    def make_workdir(self) -> Path:
        workdir = self.directory / "workdir"
        workdir.mkdir()
        return workdir
