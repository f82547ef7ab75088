"""All mutants, in the order in which they are tested and shown."""

from __future__ import annotations

from tests.mutants import (
    blobs,
    clients,
    copies,
    disk,
    elections,
    host,
    members,
    orders,
    replication,
    roles,
    scheduling,
)

MUTANTS = (
    *elections.MUTANTS,
    *replication.MUTANTS,
    *members.MUTANTS,
    *disk.MUTANTS,
    *blobs.MUTANTS,
    *host.MUTANTS,
    *copies.MUTANTS,
    *scheduling.MUTANTS,
    *orders.MUTANTS,
    *clients.MUTANTS,
    *roles.MUTANTS,
)
