"""Tests for validating blob digests, names and sizes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.blobs.ref import (
    FRAME_BYTES,
    BadBlobName,
    BadDigest,
    check_blob_name,
    check_digest,
    compute_ref,
    split_frames,
)


def test_computed_ref_has_valid_digest_and_size() -> None:
    ref = compute_ref(b"abc")
    assert ref.digest.startswith("6437b3ac")
    assert ref.size_bytes == 3
    assert check_digest(ref.digest) == ref.digest


@pytest.mark.parametrize(
    "digest",
    [
        "",
        "ab",
        "A" * 64,
        "g" * 64,
        "a" * 63,
        "a" * 65,
        "../" + "a" * 61,
        "a" * 64 + "\n",
        "\u0661" * 64,
        "x" * 10_000,
    ],
)
def test_invalid_digest_is_rejected_with_short_message(digest: str) -> None:
    with pytest.raises(BadDigest) as exc_info:
        check_digest(digest)
    assert len(exc_info.value.message) < 200


@pytest.mark.parametrize("name", ["scene.xml", "scenes/bunny/v1.zip", "Übung 1", "a" * 255])
def test_valid_names_are_accepted(name: str) -> None:
    assert check_blob_name(name) == name


@pytest.mark.parametrize(
    "name",
    [
        "",
        "/abs",
        "a//b",
        "a/",
        ".",
        "..",
        "a/../b",
        "../../etc/passwd",
        "a\nb",
        "a\0b",
        "a\\b",
        "é" * 200,
        "\udc80",
    ],
)
def test_invalid_names_are_rejected(name: str) -> None:
    with pytest.raises(BadBlobName):
        check_blob_name(name)


@given(st.integers(0, 3 * FRAME_BYTES))
def test_frames_contain_all_bytes(size: int) -> None:
    data = bytes(size)
    frames = list(split_frames(data))
    assert b"".join(frames) == data
    assert all(0 < len(frame) <= FRAME_BYTES for frame in frames)
