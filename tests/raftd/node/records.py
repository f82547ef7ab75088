"""Builds scheduler records for the tests of node components."""

from __future__ import annotations

from raftd.scheduler.state.model import (
    Eligibility,
    Health,
    Node,
    NodeRole,
)


def make_node(name: str, store_id: int, address: str) -> Node:
    return Node(
        name=name,
        store_id=store_id,
        incarnation=1,
        role=NodeRole.VOTER,
        labels=(),
        kinds=("noop",),
        address=address,
        health=Health.UP,
        eligibility=Eligibility.READY,
        executing=(None,),
    )
