"""The CA that the cluster keeps in its state, and its rotation.

The key is encrypted with the cluster's secret key, so every member can sign certificates. A rotation has three steps,
and the leader takes the next one only when every member's files reflect the previous one:

1. The members trust both CAs.
2. The new CA signs, and each member replaces its certificate.
3. The members stop trusting the old CA.

The rotation after the removal of a member (`key_replacement`) is automatic. Nobody is watching it, so it also waits for
edges that are switched off, and nodes can join while it runs.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from pathlib import Path
from typing import Literal, Self

import msgspec
from cryptography import x509
from msgspec.structs import replace

from consensus.model.members import Membership
from consensus.proposer import Proposer
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import WriteResources
from consensus.state.read.cluster import get_membership
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.backoff import Backoff
from node.access import Action
from node.cluster.calls import peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.roles import edge_names
from node.config.schema import Config
from node.errors import Conflict, SecretUnavailable
from node.features.operations.enrollment.reservations import RESERVATIONS, joining_names
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.metadata.watch import MEMBERSHIP
from node.pki.ca import CA_CERTIFICATE, CA_KEY, CertificateAuthority, is_generated
from node.pki.certificates import cluster_id_of, fingerprint
from node.pki.credentials import NEW_CA_FILE, TLS_DIRECTORY, read_certificate
from node.pki.reloading import TlsConfigError
from node.resources.keys import Keyring
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema

NAME = "default"
STEP_SECONDS = 0.5  # The pause in each step of a rotation. Longer than the metadata server needs to load new files.
NEW_CA_SECONDS = 20.0  # How long a request waits for a new cluster to store its CA.
REPLACEMENT_SECONDS = 60.0  # How long a rotation waits for the successor of a replaced member.
MAX_CHECK_SECONDS = 5.0  # The longest pause while a rotation waits for a member that is down.
NOT_RESPONDING = "it is not responding; start it, or remove it from the cluster"

_PURPOSE = "the key of the cluster's CA"

log = logging.getLogger(__name__)


class StoredCa(msgspec.Struct, frozen=True, omit_defaults=True):
    """A CA's PEM certificate and its encrypted key.

    Attributes:
        supplied: Whether it came from `cluster create --ca-dir`. Earlier releases did not record that.
        inherited_id: The `token_id` of the CA that it has replaced in an automatic rotation, or "".
    """

    pem: str
    key: str
    supplied: bool = False
    inherited_id: str = ""

    @classmethod
    async def encrypt(cls, authority: CertificateAuthority, keyring: Keyring) -> Self:
        """Encrypt a CA. Raises SecretUnavailable as `Keyring.encrypt` does."""
        files = authority.files
        encrypted_key = await keyring.encrypt(files[CA_KEY].decode(), _PURPOSE)
        return cls(files[CA_CERTIFICATE].decode(), encrypted_key)

    async def decrypt(self, keyring: Keyring) -> CertificateAuthority:
        """Decrypt the CA. Raises SecretUnavailable as `Keyring.decrypt` does."""
        key = await keyring.decrypt(self.key, _PURPOSE)
        return CertificateAuthority.parse(self.pem.encode(), key.encode())

    @property
    def certificate(self) -> x509.Certificate:
        """The parsed certificate."""
        return x509.load_pem_x509_certificate(self.pem.encode())

    @property
    def is_supplied(self) -> bool:
        """Whether an operator has supplied it, so that the cluster must not replace it by itself."""
        return self.supplied or not is_generated(self.certificate)

    @property
    def token_id(self) -> str:
        """The id that a single-use token must have. Only a rotation that an operator requests changes it."""
        return self.inherited_id or fingerprint(self.certificate)


class Authority(msgspec.Struct, frozen=True, omit_defaults=True):
    """The CA that signs, and during a rotation the `next` or the `previous` one. `version` is that of the resource.

    `removal_proofs` has, for the id of each removed member, the signature of the CA that this member still trusts.
    """

    signer: StoredCa
    next: StoredCa | None = None
    previous: StoredCa | None = None
    removal_proofs: dict[str, bytes] = {}  # noqa: RUF012
    version: int = 0

    @property
    def trusted(self) -> list[StoredCa]:
        """The CAs that the members must trust, oldest first."""
        return [ca for ca in (self.previous, self.signer, self.next) if ca]

    @property
    def trusted_pem(self) -> bytes:
        """The contents of the members' CA file."""
        return "".join(ca.pem for ca in self.trusted).encode()

    @property
    def is_rotating(self) -> bool:
        """Whether a rotation is in progress."""
        return bool(self.next or self.previous)

    @property
    def is_automatic(self) -> bool:
        """Whether a rotation is in progress that no operator has requested."""
        return self.is_rotating and bool(self.trusted[-1].inherited_id)

    @property
    def rotation_step(self) -> Literal["trust", "reissue", "done"]:
        """The step of the rotation that the members are taking."""
        if self.next:
            return "trust"
        return "reissue" if self.previous else "done"

    def requested(self) -> Authority:
        """Return the rotation in progress as one that an operator has requested."""
        newest = replace(self.trusted[-1], inherited_id="")
        return replace(self, next=newest) if self.next else replace(self, signer=newest)

    def advanced(self) -> Authority:
        """Return the CAs for the next step of the rotation."""
        if self.next:
            return replace(self, signer=self.next, next=None, previous=self.signer)
        return replace(self, previous=None)


AUTHORITIES = InternalKind("ClusterAuthority", Authority)


def get_authority(txn: ReadTxn, cluster_id: str) -> Authority | None:
    """Return the CA, or None if the cluster keeps none. A restored state may have that of another cluster."""
    stored = get_resource(txn, AUTHORITIES.name, NAME)
    if stored is None:
        return None
    authority = replace(AUTHORITIES.decode(stored.spec), version=stored.version)
    return authority if cluster_id_of(authority.signer.certificate) == cluster_id else None


async def store_authority(proposer: Proposer, authority: Authority, unchanged: dict[str, int] | None = None) -> None:
    """Store the CA. If it has a `version`, raise Conflict unless the stored one still has that version.

    `unchanged` is that of `WriteResources`.
    """
    write = AUTHORITIES.write(NAME, replace(authority, version=0), authority.version or None)
    result = await proposer.propose(WriteResources((write,), unchanged or {}))
    if result.status is not ResultStatus.DONE:
        raise Conflict("the cluster's CA was changed by another request; try again")


def new_ca_file(config: Config) -> Path:
    """Return the file in which the first member of a cluster has the CA until it is stored in the log."""
    return config.data / TLS_DIRECTORY / NEW_CA_FILE


async def require_authority(services: Services) -> Authority:
    """Return the CA, or raise Conflict on a standalone node."""
    config = services.config
    if not config.is_member:
        raise Conflict("this node is standalone: see `meridian cluster create`")

    try:
        async with asyncio.timeout(NEW_CA_SECONDS):
            if new_ca_file(config).exists():
                await services.state_watch.until(services.read_local, lambda txn: get_authority(txn, config.cluster.id))
    except TimeoutError as error:
        raise SecretUnavailable("the new cluster has not stored its CA yet; try again") from error

    authority = await services.read(lambda txn: get_authority(txn, config.cluster.id))
    if authority is None:
        raise Conflict("the cluster has not stored its CA yet: start the member that created it")
    return authority


class MemberTrust(Schema, frozen=True):
    """The fingerprints of the CAs that a member trusts, and of the one that signed its certificate."""

    member: str
    region: str
    trusted: tuple[str, ...] = ()
    issuer: str = ""


@peer_call("certificates")
async def member_trust(services: Services, request: NoArguments) -> MemberTrust:
    """Describe the member's certificate files."""
    return _own_trust(services.config)


def _own_trust(config: Config) -> MemberTrust:
    reply = MemberTrust(member=config.node.name, region=config.node.region)
    try:
        own = read_certificate(config)
    except TlsConfigError:
        return reply
    issuer = fingerprint(own.issuer) if own.issuer else ""
    return replace(reply, trusted=tuple(map(fingerprint, own.trusted)), issuer=issuer)


async def waiting_for(authority: Authority, config: Config, cluster: ClusterClient) -> dict[str, str]:
    """Return the members whose files do not reflect `authority`, and the nodes that are joining, with the reasons.

    A rotation that an operator has requested leaves out the edges that are switched off. Those have to join again.
    """
    membership, joining, edges = await cluster.this_member.read_local(
        lambda txn: (get_membership(txn), joining_names(txn), edge_names(txn))
    )
    replies = [_own_trust(config), *await cluster.call_others(member_trust, NoArguments())]

    waiting = {}
    if authority.is_rotating:
        members = {member.name for member in membership.members} if membership else set()
        not_asked = members - {reply.member for reply in replies}
        waiting = dict.fromkeys(sorted(joining | not_asked), "it is joining the cluster")

    trusted = tuple(fingerprint(ca.certificate) for ca in authority.trusted)
    for reply in replies:
        if isinstance(reply, UnreachableMember):
            if authority.is_automatic or reply.member not in edges:
                waiting[reply.member] = NOT_RESPONDING
        elif reply.trusted != trusted or reply.issuer != fingerprint(authority.signer.certificate):
            waiting[reply.member] = "it has not updated its certificates yet"
    return waiting


class CaStatus(Schema, frozen=True):
    """The state of the cluster's CA.

    Attributes:
        fingerprint: The SHA-256 hash of the certificate of the CA that signs.
        step: The step of a rotation: the members start to trust the new CA, or they replace their certificates.
        waiting: The members that have not finished this step, each with the reason.
    """

    fingerprint: str
    step: Literal["trust", "reissue", "done"]
    waiting: dict[str, str]


@operation("GET", "/cluster/ca", Action.INSPECT, Conflict, SecretUnavailable)
async def get_ca(services: Services, _: ApiRequest) -> CaStatus:
    """Get the state of the cluster's CA, and the progress of its rotation."""
    return await _status(services, await require_authority(services))


@operation("POST", "/cluster/ca/rotation", Action.MANAGE, Conflict, SecretUnavailable)
async def rotate_ca(services: Services, _: ApiRequest) -> CaStatus:
    """Start replacing the cluster's CA and all member certificates, unless a rotation is in progress.

    A rotation that has followed the removal of a member then stops waiting for edges that are switched off.
    """
    authority = await require_authority(services)
    if authority.is_automatic:
        authority = authority.requested()
        await store_authority(services.proposer, authority)
    elif not authority.is_rotating:
        new = await StoredCa.encrypt(CertificateAuthority.create(services.config.cluster.id), services.keyring)
        authority = replace(authority, next=new)
        await store_authority(services.proposer, authority)
    return await _status(services, authority)


async def _status(services: Services, authority: Authority) -> CaStatus:
    return CaStatus(
        fingerprint=fingerprint(authority.signer.certificate),
        step=authority.rotation_step,
        waiting=await waiting_for(authority, services.config, services.cluster),
    )


async def advance_rotation(context: ControllerContext) -> None:
    """Take the next step of a rotation whenever all members have finished the previous one."""
    config = context.config

    def rotating_authority(txn: ReadTxn) -> Authority | None:
        authority = get_authority(txn, config.cluster.id)
        return authority if authority and authority.is_rotating else None

    changes = context.watch(AUTHORITIES.name, MEMBERSHIP)
    backoff = Backoff(STEP_SECONDS, MAX_CHECK_SECONDS)
    while True:
        authority = await context.until(rotating_authority, AUTHORITIES.name)
        reservations = await context.read_local(lambda txn: txn.kind_mod_index(RESERVATIONS.name))
        waiting = await waiting_for(authority, config, context.cluster)
        if NOT_RESPONDING in waiting.values():  # An edge may be switched off for months.
            await changes.wait(backoff.next_delay())
            continue
        backoff.reset()
        await asyncio.sleep(STEP_SECONDS)

        membership = await context.read_local(get_membership)
        if not waiting and not is_replacing_a_member(membership, clock.cluster_ms()):
            proofs = await removal_proofs(authority, membership, context.keyring)
            advanced = replace(authority.advanced(), removal_proofs=proofs)
            with suppress(Conflict):  # A node has received a certificate, or an operator has changed the rotation.
                await store_authority(context.proposer, advanced, {RESERVATIONS.name: reservations})
                log.info("ca_rotation_advanced", extra={"finished": not advanced.is_rotating})


async def removal_proofs(authority: Authority, membership: Membership | None, keyring: Keyring) -> dict[str, bytes]:
    """Return a proof for each removed member. The CA that is being replaced signs those that are missing."""
    removed_ids = [removal.member.id for removal in membership.removed] if membership else []
    known = {member_id: proof for member_id, proof in authority.removal_proofs.items() if member_id in removed_ids}
    with suppress(SecretUnavailable):  # A CA whose key has been lost must still be replaced.
        old = await authority.trusted[0].decrypt(keyring)
        known |= {member_id: old.sign_removal(member_id) for member_id in removed_ids if member_id not in known}
    return known


def is_replacing_a_member(membership: Membership | None, now_ms: int) -> bool:
    """Return whether a member has just been removed for a node that is about to join with the same certificate."""
    if membership is None or abs(now_ms - membership.time_ms) > REPLACEMENT_SECONDS * 1000:
        return False

    for removal in membership.removed:
        name = removal.member.name
        if removal.replaced and removal == membership.last_removed(name) and not membership.get(name):
            return True
    return False


CONTROLLER = Controller("ca-rotation", advance_rotation, members_only=True)
