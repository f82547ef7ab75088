"""All mutants, in test and report order."""

from __future__ import annotations

from tests.verification.mutants import (
    authorization,
    blobs,
    checkpoints,
    clients,
    elections,
    membership,
    node,
    recovery,
    replication,
    scheduler_rules,
    scheduling,
    storage,
)

MUTANTS = (
    *elections.MUTANTS,
    *replication.MUTANTS,
    *membership.MUTANTS,
    *storage.MUTANTS,
    *blobs.MUTANTS,
    *node.MUTANTS,
    *recovery.MUTANTS,
    *scheduling.MUTANTS,
    *scheduler_rules.MUTANTS,
    *checkpoints.MUTANTS,
    *clients.MUTANTS,
    *authorization.MUTANTS,
)
