"""The client's view of node addresses, reachability and leadership. Performs no I/O."""

import math
import time
from collections import Counter
from collections.abc import Iterable

from raftctl.client.models import Status
from raftctl.discovery.endpoints import Endpoints
from raftd.pb.admin_pb2 import Member


class AddressBook:
    """Tracks node names and addresses, and ranks the nodes for routing.

    Attributes:
        last_leader: the last reported leader address, possibly cached by an earlier command; empty if unknown.
        members_read_at_s: the monotonic time of the last membership refresh.
    """

    def __init__(self, endpoints: Endpoints) -> None:
        self._names = {address: name for name, address in endpoints.addresses}
        self._leader = ""  # the leader's address, or else that of a responsive node
        self._failures = Counter[str]()  # consecutive failures by address
        self._last_success_s: dict[str, float] = {}  # only for nodes that responded to their last request
        self.last_leader = endpoints.last_leader
        self.members_read_at_s = time.monotonic()

    @property
    def addresses(self) -> tuple[str, ...]:
        """All known addresses, in discovery order."""
        return tuple(self._names)

    @property
    def best(self) -> str:
        """The address most likely to respond: the leader's, unless it has failed."""
        return self.order()[0]

    def order(self, *, followers_first: bool = False) -> list[str]:
        """Return all addresses by preference: the leader first (unless `followers_first`), unreachable nodes last."""
        leader = self._leader or self.last_leader
        if followers_first:
            # String hashes differ between processes, which spreads clients across the followers.
            return sorted(self._names, key=lambda addr: (self._failures[addr], addr == leader, hash(addr)))
        return sorted(self._names, key=lambda addr: (self._failures[addr], addr != leader))

    def name_of(self, address: str) -> str:
        """Return the node name for an address, or the address itself if the name is unknown."""
        return self._names.get(address) or address

    def address_of(self, name: str) -> str | None:
        """Return a node's address, or None. If it has several, prefer a reachable one."""
        addresses = (address for address, node in self._names.items() if node == name)
        return min(addresses, key=lambda address: self._failures[address], default=None)

    def learn(self, name: str, address: str) -> None:
        """Record a node's name and address."""
        if address and (address not in self._names or (name and not self._names[address])):
            self._names[address] = name

    def learn_from(self, status: Status) -> None:
        """Record the members listed in a status."""
        for row in status.nodes:
            if row.is_member:
                self.learn(row.name, row.address)

    def set_leader(self, name: str, address: str) -> None:
        """Record the current leader."""
        if address not in self._names:
            self.members_read_at_s = -math.inf  # the membership changed: refresh after the next response
        self.learn(name, address)
        self._leader = self.last_leader = address

    def responded_recently(self, address: str, within_s: float) -> bool:
        """Return whether a node responded to its last request, within the past `within_s` seconds."""
        return time.monotonic() - self._last_success_s.get(address, -math.inf) < within_s

    def record_success(self, address: str) -> None:
        """Mark a node as reachable."""
        del self._failures[address]
        self._last_success_s[address] = time.monotonic()
        if not self._leader and address in self._names:
            self._leader = address

    def record_unreachable(self, address: str) -> None:
        """Mark a node as unreachable, so that it is tried last."""
        self._failures[address] += 1
        self._last_success_s.pop(address, None)

    def record_unavailable(self, address: str) -> None:
        """Stop preferring a node that could not serve a request."""
        if self._leader == address:
            self._leader = ""

    def update_members(self, current: Iterable[Member]) -> None:
        """Add new members and evict obsolete addresses.

        An address is obsolete if it is unreachable and its node was removed or now responds elsewhere. All others are
        kept even if `current` omits them: the cluster does not know client-specific addresses such as tunnels.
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
