"""Finds out why a request has got no answer, by asking all nodes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import TypeVar

from raftctl.client import errors
from raftctl.client.nodes import NodeInfo
from raftctl.client.routing import probe, timeouts
from raftctl.client.routing.router import Router
from raftctl.discovery.endpoints import (
    NO_FILES,
    RUNNING_ON,
    WRONG_HOST_HINT,
    failed_entry_hint,
    lost_majority_hint,
)
from raftd.errors import Remedy

E = TypeVar("E", bound=errors.RaftdError)


def unreachable_error(router: Router) -> errors.NodeUnreachable:
    """Return the error to raise if no node answers."""
    if router.refusal is not None:
        return router.refusal
    if router.waiting:
        waiting = router.waiting[min(router.waiting)]
        return errors.NodeUnreachable(waiting.message, waiting.try_)
    asked = len(router.nodes.addresses)
    message = (
        f"no node answers ({asked} asked)" if asked != 1 else f"{router.nodes.addresses[0]} does not answer"
    )
    by_state: dict[str, list[str]] = defaultdict(list)
    for name, state in router.endpoints.absent().items():
        by_state[state].append(name)
    known = "; ".join(f"{state}: {', '.join(names)}" for state, names in sorted(by_state.items()))
    try_ = (
        "raftctl cluster start"
        if router.endpoints.cluster
        else "check the address, and whether raftd runs there"
    )
    message = f"{message}; {known}" if known else message
    if RUNNING_ON in known:
        return errors.NodeUnreachable(message, WRONG_HOST_HINT)
    if router.endpoints.failed_entries():
        return _after_failed_entry(errors.NodeUnreachable, message, router)
    return errors.NodeUnreachable(message, try_)


def _after_failed_entry(kind: type[E], message: str, router: Router) -> E:
    """Return the error for a cluster that has stopped because its members were unable to apply an entry."""
    error = kind(message, failed_entry_hint(router.endpoints.cluster))
    error.remedy = Remedy.RECOVER
    return error


async def explain(router: Router, failure: errors.Unavailable) -> errors.RaftdError:
    """Ask all nodes why a call may have failed. Return a more precise error, such as that too few voters are up."""
    found = await _explained(router, failure)
    if not isinstance(failure, errors.OutcomeUnknown):
        return found
    if found is failure:
        return errors.OutcomeUnknown(failure.message)
    return errors.OutcomeUnknown(
        f"{found.message}; it is unknown whether the request was accepted", found.try_
    )


async def _explained(router: Router, failure: errors.Unavailable) -> errors.RaftdError:
    answers = await probe.probe_all(router, timeouts.CLUSTER_PROBE_S)
    infos = answers.infos
    if not infos:
        return unreachable_error(router)
    known = await probe.discover_members(router, timeouts.CLUSTER_PROBE_S)
    strangers = [one.address for one in known if one.voter and one.address not in answers.asked]
    if strangers and probe.find_leader(infos.values()) is None:
        return _only_some_asked(failure, list(infos.values()), strangers)
    voters = [member.name for member in known if member.voter]
    voters = voters or [*infos, *answers.unreachable_names()]
    down = [name for name in voters if name not in infos]
    up = len(voters) - len(down)
    if up <= len(voters) // 2:
        problem = f"no quorum: {up} of {len(voters)} voters are up"
        absent = router.endpoints.absent()
        for name, why in router.endpoints.failed_entries().items():
            return _after_failed_entry(errors.NoQuorum, f"{problem}; {name} is {why}", router)
        lost = [name for name in down if absent.get(name) == NO_FILES]
        if len(voters) - len(lost) <= len(voters) // 2:
            return errors.MajorityLost(
                f"{problem}; the files of {', '.join(lost)} are lost, and a lost majority cannot be replaced",
                lost_majority_hint(router.endpoints.cluster),
            )
        return errors.NoQuorum(
            problem, router.endpoints.wake(next(name for name in down if name not in lost))
        )
    if any(info.role == "leader" for info in infos.values()) and not isinstance(failure, errors.NoQuorum):
        return failure
    full = [name for name in voters if name in infos and infos[name].disk_full]
    if up - len(full) <= len(voters) // 2:
        whose = (
            f"the disks of {', '.join(full)} are full" if len(full) > 1 else f"the disk of {full[0]} is full"
        )
        only = f": {up - len(full)} of {len(voters)} voters can write" if len(voters) > 1 else ""
        return errors.DiskFull(whose + only, "free some space; the cluster then continues by itself")
    return errors.NoLeader(
        f"no leader: {up} of {len(voters)} voters are up, but they have not elected one",
        "raftctl heal" if answers.cuts else "raftctl raft status",
    )


def _only_some_asked(
    failure: errors.Unavailable, asked: Sequence[NodeInfo], strangers: Sequence[str]
) -> errors.RaftdError:
    """Return the error to raise if ``--address`` names only some voters, and another one may be the leader."""
    names = ", ".join(info.name for info in asked)
    only = "no other node was asked"
    if any(info.leader for info in asked):
        message = failure.message
    else:
        message = f"{names} {'knows' if len(asked) == 1 else 'know'} no leader"
    addresses = ",".join([*(info.address for info in asked), *strangers])
    return errors.NoLeader(f"{message}; {only}", f"--address {addresses}")
