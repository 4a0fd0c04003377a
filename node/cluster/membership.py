"""This node's view of the members of its cluster, which follows the membership in the local state."""

from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack, suppress

from consensus.errors import StateRejected
from consensus.model.members import Membership
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import StateReader
from consensus.system import sqlite
from node.config.addresses import reachable_address
from node.config.schema import Config


class MemberView(Mapping[str, str]):
    """A live mapping from the name of each other member to the `host:port` of its peer API.

    Each access reads the local state, which takes microseconds. Until that state has a membership, the view shows
    the node's contacts, and on a standalone node it is empty. Use it from one thread, and close it.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._configured = config.cluster.peer_api_addresses
        self._reader: StateReader | None = None
        self._membership: Membership | None = None
        self._cached: tuple[Membership | None, dict[str, str]] | None = None  # A membership and its addresses.

    @property
    def membership(self) -> Membership | None:
        """The applied membership, or None if none is recorded. While the state is unreadable, the last one is kept."""
        if self._configured:
            with suppress(StateRejected, sqlite.Error, OSError):
                self._reader = self._reader or StateReader(self._config.data / "state")
                self._membership = self._reader.read_resources(get_membership)
        return self._membership

    def without_edges(self) -> list[str]:
        """Return the names of the other members that are expected to be running."""
        membership = self.membership
        edges = {member.name for member in membership.members if member.role == "edge"} if membership else set()
        return [name for name in self if name not in edges]

    def qualified_id(self, name: str) -> str:
        """Return `Membership.qualified_id` for a name, or "" if no membership is recorded."""
        membership = self.membership
        return membership.qualified_id(name) if membership else ""

    def is_revoked(self, name: str, not_before: float) -> bool:
        """Return whether a certificate for `name` that became valid at Unix time `not_before` is revoked."""
        membership = self.membership
        return membership is not None and membership.is_revoked(name, not_before)

    def close(self) -> None:
        """Close the state."""
        if self._reader:
            self._reader.close()

    def __getitem__(self, name: str) -> str:
        return self._addresses()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._addresses())

    def __len__(self) -> int:
        return len(self._addresses())

    def _addresses(self) -> dict[str, str]:
        membership = self.membership
        if self._cached is None or self._cached[0] is not membership:
            self._cached = membership, self._addresses_in(membership)
        return self._cached[1]

    def _addresses_in(self, membership: Membership | None) -> dict[str, str]:
        addresses = self._configured
        if membership:
            addresses = {
                member.name: reachable_address(member, member.peer_address, addresses) for member in membership.members
            }
        return {name: address for name, address in addresses.items() if name != self._config.node.name}


def open_member_view(config: Config, stack: AsyncExitStack) -> MemberView:
    """Create a view that `stack` closes."""
    view = MemberView(config)
    stack.callback(view.close)
    return view
