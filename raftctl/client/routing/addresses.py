"""`AddressBook`: what a client knows about the nodes. It sends nothing."""

import math
import time
from collections import Counter
from collections.abc import Iterable

from raftctl.client.models import Status
from raftctl.discovery.endpoints import Endpoints
from raftd.pb.admin_pb2 import Member


class AddressBook:
    """The addresses and names of the nodes, which one leads, and which ones answer.

    Attributes:
        last_leader: the address of the last node that was named as the leader, maybe to an earlier command; or empty.
        members_read_at_s: when the client has last asked for the members, on the monotonic clock.
    """

    def __init__(self, endpoints: Endpoints) -> None:
        self._names = {address: name for name, address in endpoints.addresses}
        self._leader = ""  # the address of the leader, or else of a node that has answered
        self._failures = Counter[str]()  # by address: how many calls have failed since the last success
        self._last_success_s: dict[str, float] = {}  # only for nodes that have answered their last request
        self.last_leader = endpoints.last_leader
        self.members_read_at_s = time.monotonic()

    @property
    def addresses(self) -> tuple[str, ...]:
        """All known addresses, in the order in which this client has learned them."""
        return tuple(self._names)

    @property
    def best(self) -> str:
        """The address of the node that most likely answers: that of the leader, unless it has failed."""
        return self.order()[0]

    def order(self, *, followers_first: bool = False) -> list[str]:
        """Return all addresses in the order in which to ask them: the leader first, nodes that did not answer last."""
        leader = self._leader or self.last_leader
        if followers_first:
            # The hash of a text differs between processes, so not all clients choose the same follower.
            return sorted(self._names, key=lambda addr: (self._failures[addr], addr == leader, hash(addr)))
        return sorted(self._names, key=lambda addr: (self._failures[addr], addr != leader))

    def name_of(self, address: str) -> str:
        """Return the name of the node at this address, or the address if the name is not known."""
        return self._names.get(address) or address

    def address_of(self, name: str) -> str | None:
        """Return the address of the node with this name, or None. If it has several, return one that answers."""
        addresses = (address for address, node in self._names.items() if node == name)
        return min(addresses, key=lambda address: self._failures[address], default=None)

    def learn(self, name: str, address: str) -> None:
        """Remember the name and address of a node."""
        if address and (address not in self._names or (name and not self._names[address])):
            self._names[address] = name

    def learn_from(self, status: Status) -> None:
        """Remember the members that a status lists."""
        for row in status.nodes:
            if row.is_member:
                self.learn(row.name, row.address)

    def set_leader(self, name: str, address: str) -> None:
        """Remember the leader."""
        if address not in self._names:
            self.members_read_at_s = -math.inf  # there are new members, so read them after the next answer
        self.learn(name, address)
        self._leader = self.last_leader = address

    def responded_recently(self, address: str, within_s: float) -> bool:
        """Return whether a node has answered its last request, less than `within_s` seconds ago."""
        return time.monotonic() - self._last_success_s.get(address, -math.inf) < within_s

    def record_success(self, address: str) -> None:
        """Remember that a node answers."""
        del self._failures[address]
        self._last_success_s[address] = time.monotonic()
        if not self._leader and address in self._names:
            self._leader = address

    def record_unreachable(self, address: str) -> None:
        """Remember that a node did not answer, so that it is asked last."""
        self._failures[address] += 1
        self._last_success_s.pop(address, None)

    def record_unavailable(self, address: str) -> None:
        """Remember that a node could not serve a request, so that another one can take its place as the first."""
        if self._leader == address:
            self._leader = ""

    def update_members(self, current: Iterable[Member]) -> None:
        """Add new members of the cluster, and forget addresses that are no longer used.

        These are addresses that do not answer because their node was removed, or answers at another address now. Keep
        all other addresses, even if `current` does not contain them: the address of a tunnel works only for this
        client, and the cluster does not know it.
        """
        members = {member.name: member.address for member in current}
        for name, address in members.items():
            self.learn(name, address)
        for address, name in list(self._names.items()):
            if not name or address in members.values() or not self._failures[address]:
                continue
            if name not in members or members[name] in self._last_success_s:
                del self._names[address], self._failures[address]
                self.record_unavailable(address)
