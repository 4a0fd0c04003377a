"""The changes to a data directory that make its node a member. The caller must hold the lock of the directory.

Each change can be interrupted at any point and repeated, because the contacts, which mark a member, come last.
"""

from __future__ import annotations

from contextlib import suppress

from cryptography import x509

from consensus.system.directories import remove_file
from node.config.contacts import Contacts, store_contacts, with_contacts
from node.config.schema import Config
from node.features.operations.enrollment.protocol import EnrollmentFailed, JoinReply, Token
from node.metadata import offline
from node.pki.ca import CertificateAuthority
from node.pki.certificates import cluster_id_of
from node.pki.credentials import (
    MEMBER_FILE,
    NEW_CA_FILE,
    NEW_TOKEN_FILE,
    SUPPLIED_CA_FILE,
    TLS_DIRECTORY,
    TRUSTED_FILE,
    create_credentials,
    read_certificate,
    store_file,
)
from node.runtime.identity import CONVERTED_FILE, IDENTITY_FILE, RESTORE_DIRECTORY, NodeIdentity
from node.storage.factory import BUCKET_RECORD_FILE

# The key of an unfinished join, with which a single-use token can be used again. Its certificate has the cluster id of
# an unfinished creation, which the bucket may already have stored.
JOIN_DRAINED_FILE = "join-drained"  # While it exists, every attempt to join asks for a drained region.
JOIN_KEY_FILE = "join.pem"
JOINED_FILE = "joined"  # The id of the token with which the node has joined.


def has_data(config: Config) -> bool:
    """Return whether the node has, or is being given, metadata or a blob store. This needs no lock."""
    names = ("state", "wal", "blobs", BUCKET_RECORD_FILE, RESTORE_DIRECTORY)
    return any((config.data / name).exists() for name in names)


def converted_index(config: Config) -> int | None:
    """Return the log index of a member that has been converted and is in no cluster yet, or else None."""
    try:
        return int((config.data / CONVERTED_FILE).read_bytes())
    except FileNotFoundError, ValueError:
        return None


def has_joined_with(config: Config, token: Token) -> bool:
    """Return whether the node is a member that got its certificate for this token."""
    marker = config.data / TLS_DIRECTORY / JOINED_FILE
    return config.is_member and marker.exists() and marker.read_text() == token.id


def has_created_with(config: Config, ca_pem: bytes) -> bool:
    """Return whether the node has created its cluster, and trusts the CA in `ca_pem` if there is one."""
    if not config.is_member or (config.data / TLS_DIRECTORY / JOINED_FILE).exists():
        return False
    return not ca_pem or x509.load_pem_x509_certificate(ca_pem) in read_certificate(config).trusted


def former_cluster_id(config: Config) -> str:
    """Return the id of the cluster whose data a joining node has, or "" if it has no data. This needs no lock.

    Raises:
        EnrollmentFailed: the data is that of a standalone or restored node.
        IdentityError: the data is that of another member.
    """
    if not has_data(config):
        return ""
    identity = NodeIdentity.load(config.data)
    if identity is None and not (config.data / RESTORE_DIRECTORY).exists():
        NodeIdentity.load_or_create(config.data)  # This raises the error that describes what is missing.
    if identity is None or not identity.member:
        raise EnrollmentFailed(
            f"{config.data} has the data of a standalone or restored node, which cannot be merged into a cluster: run "
            "`meridian cluster create` on this node, or give it an empty data directory"
        )
    return NodeIdentity.load_or_create(config.data, cluster_id=identity.cluster_id, member=config.node.name).cluster_id


def founder_identity(config: Config, authority: CertificateAuthority | None, cluster_id: str = "") -> NodeIdentity:
    """Return the identity with which the node creates a cluster, by default with a new CA.

    `cluster_id` is the id to use if neither the data nor `authority` has one. By default it is a new one.

    Raises:
        EnrollmentFailed: the node is a member, unless it has just been converted, or its data and `authority` have
            different cluster ids.
        IdentityError: the data directory is incomplete.
    """
    identity = NodeIdentity.load(config.data)
    if identity and (identity.member or authority):
        discard_unused_identity(config)
    identity = NodeIdentity.load(config.data)
    identity = identity or NodeIdentity.load_or_create(
        config.data, cluster_id=authority.cluster_id if authority else cluster_id
    )

    if identity.member and converted_index(config) is None:
        raise EnrollmentFailed(
            f"{config.data} belongs to a member of cluster {identity.cluster_id}. If that cluster has lost its quorum "
            "for good, use `meridian cluster recover`"
        )
    if authority and authority.cluster_id != identity.cluster_id:
        raise EnrollmentFailed(f"this node has data, so the organization (O) of its CA must be {identity.cluster_id}")
    return identity


def install_new_cluster(
    config: Config, identity: NodeIdentity, authority: CertificateAuthority | None, token: Token | None
) -> None:
    """Make the node the only member of a new cluster, with all of its data. The cluster registers `token`."""
    is_supplied = authority is not None
    authority = authority or CertificateAuthority.create(identity.cluster_id)
    contacts = Contacts(identity.cluster_id)
    remove_tls_file(config, JOIN_KEY_FILE)
    with offline.new_cluster(with_contacts(config, contacts), identity) as (staging, state):
        former = state.membership()
        revoked = former.revoked.get(config.node.name, 0) if former else 0
        create_credentials(staging, authority, config.node.name, revoked)
        if is_supplied:
            store_file(staging, SUPPLIED_CA_FILE, b"")
        if token:
            store_file(staging, NEW_TOKEN_FILE, token.secret)
        store_contacts(staging, contacts)


def install_membership(config: Config, token: Token, reply: JoinReply, key_pem: bytes) -> None:
    """Store what a node has received from the cluster. A former member keeps its blobs, and sets its log aside."""
    former_cluster_id(config)  # A restore may have begun since the request.
    cluster_id = cluster_id_of(x509.load_pem_x509_certificate(reply.certificate))
    discard_unused_identity(config)
    NodeIdentity.load_or_create(config.data, cluster_id=cluster_id, member=config.node.name)
    if any((config.data / name).exists() for name in ("wal", "state", CONVERTED_FILE)):
        offline.rejoin(config)

    for name in (NEW_CA_FILE, SUPPLIED_CA_FILE, NEW_TOKEN_FILE):
        remove_tls_file(config, name)
    store_file(config.data, TRUSTED_FILE, reply.trusted)
    store_file(config.data, MEMBER_FILE, reply.certificate + key_pem)
    store_contacts(config.data, Contacts(cluster_id, reply.voters, reply.role))
    store_file(config.data, JOINED_FILE, token.id.encode())
    remove_tls_file(config, JOIN_KEY_FILE)
    remove_tls_file(config, JOIN_DRAINED_FILE)


def set_joins_drained(config: Config, drained: bool) -> None:
    """Record whether the node joins drained. That also applies to its own attempts with `cluster.token_file`."""
    if drained:
        store_file(config.data, JOIN_DRAINED_FILE, b"")
    else:
        remove_tls_file(config, JOIN_DRAINED_FILE)


def joins_drained(config: Config) -> bool:
    """Return the choice that `set_joins_drained` has recorded for the next join."""
    return (config.data / TLS_DIRECTORY / JOIN_DRAINED_FILE).exists()


def restore_contacts(config: Config) -> None:
    """Write the contacts of a member that has lost them but still has its log, from which it learns the members."""
    identity = NodeIdentity.load(config.data)
    if identity and identity.member and (config.data / "wal").exists():
        store_contacts(config.data, Contacts(identity.cluster_id))


def remove_tls_file(config: Config, name: str) -> None:
    """Durably remove a file in `<data>/tls`, if it exists."""
    with suppress(FileNotFoundError):
        remove_file(config.data / TLS_DIRECTORY / name)


def discard_unused_identity(config: Config) -> None:
    """Remove an identity on which no data depends, such as one from an interrupted or refused attempt."""
    if not has_data(config):
        (config.data / IDENTITY_FILE).unlink(missing_ok=True)
