"""Writes the corpus for ``test_log_replay.py``."""

import lzma

from msgspec import msgpack

from tests.compatibility.generate import random_histories, scenarios
from tests.compatibility.releases import Release


def write_logs(release: Release) -> None:
    directory = release.directory / "logs"
    directory.mkdir()
    for group, generate in (scenarios.GROUPS | random_histories.GROUPS).items():
        (directory / f"{group}.msgpack.xz").write_bytes(lzma.compress(msgpack.encode(list(generate()))))
