"""A member's cluster id and the addresses of its peers, which are stored in `<data>/contacts`.

Creating or joining a cluster writes this file last, so a node is a member exactly if the file exists. The file outlives
the log and the state, so a member that has set those aside can still find the others.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from consensus.errors import DECODE_ERRORS
from consensus.model.members import JoinRole, Membership
from consensus.system import atomic_file
from node.config.addresses import member_addresses, member_entry
from node.config.schema import Config

CONTACTS_FILE = "contacts"


class Contacts(msgspec.Struct, frozen=True):
    """The facts that a member needs before it has a log.

    Attributes:
        cluster_id: The id in the cluster's certificates.
        addresses: The `host:port` of the Raft and the peer API listener of each member, by name.
        role: The role in the node's join token. Unless it is "auto", it takes precedence over `cluster.role`.
    """

    cluster_id: str
    addresses: Mapping[str, tuple[str, str]] = {}
    role: JoinRole = "auto"

    def following(self, membership: Membership) -> Contacts:
        """Return the contacts with the members that have joined or moved, and without those that have left for good."""
        addresses = dict(self.addresses)
        for name in self.addresses:
            removal = membership.last_removed(name)
            if removal and not removal.replaced and not membership.get(name):
                del addresses[name]

        for member in membership.members:
            if member.moved or member.name not in addresses:
                addresses[member.name] = member.raft_address, member.peer_address
        return replace(self, addresses=addresses)


def load_contacts(data_dir: Path) -> Contacts | None:
    """Return the contacts in a data directory, or None if the file is missing, unreadable or damaged."""
    try:
        return msgspec.json.decode((data_dir / CONTACTS_FILE).read_bytes(), type=Contacts)
    except (OSError, *DECODE_ERRORS):
        return None


def store_contacts(data_dir: Path, contacts: Contacts) -> None:
    """Replace the contacts in a data directory, atomically and durably. Raises OSError on failure."""
    atomic_file.put(data_dir / CONTACTS_FILE, msgspec.json.encode(contacts) + b"\n")


def with_contacts(config: Config, contacts: Contacts | None = None) -> Config:
    """Fill in `cluster.id` and `cluster.members` from `contacts`, by default those in the data directory.

    This node's own addresses always come from `cluster.address`. Without that key, nothing is filled in.
    """
    cluster = config.cluster
    if not cluster.address:
        return config
    contacts = contacts or load_contacts(config.data)
    if contacts is None:
        return replace(config, cluster=replace(cluster, id="", members=()))

    addresses = {**contacts.addresses, config.node.name: member_addresses(cluster.address)}
    members = tuple(member_entry(name, *listeners) for name, listeners in addresses.items())
    role = cluster.role if contacts.role == "auto" else contacts.role
    return replace(config, cluster=replace(cluster, id=contacts.cluster_id, members=members, role=role))
