"""A node renews its certificate when it is due or not yet valid."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest

from raftd.app.bootstrap_check import confirm_first_start
from raftd.app.credentials import load_member, renewal_loop
from raftd.base.filesystem import RealFileSystem
from raftd.errors import (
    DiskFull,
    PeerUnreachable,
)
from raftd.security.certificates import create_key, create_signer, issue, public_key, read_validity
from raftd.security.tls import CertificateSubject, TlsConfig
from raftd.storage.identity import read_identity
from tests.raftd.app.members import (
    bootstrap_config,
)
from tests.support.certificates import get_signer, issue_tls_config
from tests.support.waiting import eventually


@pytest.mark.parametrize("failure", [DiskFull("no space"), PeerUnreachable("no member responds")])
async def test_certificate_renewal_is_retried_after_failure(failure: Exception) -> None:
    signer = create_signer(cluster_id=0xC1)
    key = create_key()
    now = datetime.now(UTC)
    issue_certificate = partial(issue, signer, public_key(key), CertificateSubject(store_id=1))
    old = key + issue_certificate(now - timedelta(seconds=5), timedelta(seconds=10))  # due for renewal
    new = key + issue_certificate(now, timedelta(hours=1))
    failures = [failure]
    tls = TlsConfig(signer.certificate, old)

    async def renew() -> None:
        if failures:
            raise failures.pop()
        tls.renew(new)

    renewal = asyncio.create_task(renewal_loop(tls, renew))
    await eventually(lambda: tls.identity == new or renewal.done(), timeout_s=20, what="the new certificate")
    assert not renewal.done()
    renewal.cancel()


async def test_bootstrap_check_renews_not_yet_valid_certificate(
    tmp_path: Path,
) -> None:
    config = bootstrap_config(tmp_path, size=1)
    local = load_member(config, read_identity(RealFileSystem(), str(config.data_dir)))
    subject = CertificateSubject(local.store_id, local.cluster_id)
    issued_at = datetime.now(UTC) + timedelta(hours=5)
    local.tls.renew(issue_tls_config(subject, get_signer(local.cluster_id), issued_at).identity)
    async with asyncio.timeout(30):
        await confirm_first_start(config, local, [f"{local.name}={local.store_id:x}@{config.address}"])

    assert not read_validity(local.tls.identity).needs_renewal(datetime.now(UTC))
