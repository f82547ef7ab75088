"""Turns the environments that a local cluster of version 0.2.0 kept in files into blobs.

There, the record of a task has the path of a file in ``CLUSTER/surroundings`` where it now has the key of a blob. The
name of the file is the SHA-256 of its content, which is not encrypted. Backups of that version contain the files.
"""

from __future__ import annotations

import hmac
from base64 import urlsafe_b64encode
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.padding import PKCS7
from msgspec import structs

from raftd.blobs.ref import ref_of
from raftd.scheduler.file_names import NOT_IN_BACKUP, SURROUNDINGS, SURROUNDINGS_VARIABLE, split_surroundings
from raftd.scheduler.first_state import with_specs
from raftd.scheduler.indexes import blob_key
from raftd.scheduler.model import BlobRecord, TaskSpec
from raftd.scheduler.state import State


def files_beside(data_dirs: Sequence[Path]) -> list[bytes]:
    """Return the contents of the files, if these are the data directories of a local cluster: CLUSTER/NODE/data."""
    contents = []
    for cluster in {data_dir.absolute().parent.parent for data_dir in data_dirs}:
        for path in cluster.glob("surroundings/" + "[0-9a-f]" * 64):
            with suppress(OSError):  # the disk may be damaged, and the other tasks are more important
                contents.append(path.read_bytes())
    return contents


def as_blobs(state: State, contents: Iterable[bytes], secret: bytes) -> tuple[State, Mapping[str, bytes]]:
    """Return a state whose tasks name blobs instead of files, and these blobs by digest. No node has them yet.

    The result depends only on the arguments, so all members of a new cluster get the same. A task whose file is missing
    or damaged gets no blob, and fails when it starts.

    Args:
        contents: the contents of the files.
        secret: the keys are computed from it. Clients, which can read the blobs, must not know it.
    """
    files = {ref_of(content).digest: content for content in contents}
    if not files:
        return state, {}
    blobs: dict[str, bytes] = {}

    @cache
    def stored(name: str) -> tuple[str, str]:
        key, blob = _encrypt(files[name], hmac.digest(secret, name.encode(), "sha256"))
        digest = ref_of(blob).digest
        blobs[digest] = blob
        return key, digest

    def changed(spec: TaskSpec) -> TaskSpec:
        env, inputs = dict(spec.env), dict(spec.files)
        if SURROUNDINGS_VARIABLE not in env or SURROUNDINGS in inputs:
            return spec
        path, position = split_surroundings(env[SURROUNDINGS_VARIABLE])
        env[SURROUNDINGS_VARIABLE] = NOT_IN_BACKUP
        if (name := path.rpartition("/")[2]) in files:
            key, inputs[SURROUNDINGS] = stored(name)
            env[SURROUNDINGS_VARIABLE] = f"{key}:{position}" if position else key
        return structs.replace(spec, env=tuple(env.items()), files=tuple(sorted(inputs.items())))

    frozen = with_specs(state.freeze(), changed)
    records = {
        blob_key(digest): BlobRecord(ref_of(blob), (), state.cluster_time_ms)
        for digest, blob in blobs.items()
    }
    return State.thaw(replace(frozen, blobs=(*frozen.blobs, records))), blobs


def _encrypt(data: bytes, key: bytes) -> tuple[str, bytes]:
    """Return a key and a blob like ``raftd.tasks.cipher.encrypt``, but for this key of 32 bytes, and always the same.

    The library puts the time and a random IV into each token, so this builds one with zeros instead
    (https://github.com/fernet/spec). That is safe because each key encrypts only one text.
    """
    version, time, iv = b"\x80", bytes(8), bytes(16)
    padder = PKCS7(algorithms.AES.block_size).padder()
    encryptor = Cipher(algorithms.AES(key[16:]), modes.CBC(iv)).encryptor()
    signed = (
        version + time + iv + encryptor.update(padder.update(data) + padder.finalize()) + encryptor.finalize()
    )
    token = signed + hmac.digest(key[:16], signed, "sha256")
    return urlsafe_b64encode(key).decode(), urlsafe_b64encode(token)
