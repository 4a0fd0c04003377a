"""The job on every member that keeps its certificate files in line with the cluster's CA, and fetches the secret keys.

A member signs its own new certificate, so it can do that even after its old one has expired and cut it off. The new
certificate keeps the old one's start of validity, or moves it back. Renewal therefore never undoes a revocation.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass

from cryptography import x509
from msgspec.structs import replace

from consensus.errors import ConsensusError
from consensus.proposer import Proposer
from consensus.state.read.cluster import get_membership
from consensus.system.backoff import Backoff
from consensus.system.directories import remove_file
from node.config.schema import Config
from node.errors import RegistryError
from node.features.operations.enrollment.authority import (
    AUTHORITIES,
    Authority,
    StoredCa,
    get_authority,
    new_ca_file,
    store_authority,
)
from node.features.operations.enrollment.metrics import CERTIFICATE_EXPIRY
from node.features.operations.enrollment.protocol import Token
from node.features.operations.enrollment.tokens import register_first_token
from node.features.operations.members.exposed_keys import KeyReplacement, store_replacement
from node.management.controllers import Controller, ControllerContext
from node.metadata.background_reads import LocalReader
from node.metadata.rpc import MetadataClient
from node.metadata.watch import LEADERSHIP
from node.pki import credentials
from node.pki.ca import (
    RENEW_BEFORE,
    RENEWED_VALIDITY_DAYS,
    CertificateAuthority,
    CertificateAuthorityError,
    renewed_from,
)
from node.pki.certificates import MemberCertificate, utc_now
from node.pki.reloading import TlsConfigError
from node.resources.keys import SECRET_KEYS, Keyring

MIN_RETRY_SECONDS = 0.5
CHECK_SECONDS = 30.0  # The interval between checks while nothing changes, and the longest retry delay.

log = logging.getLogger(__name__)


def needs_renewal(own: MemberCertificate, signer: x509.Certificate) -> bool:
    """Return whether another CA signed a certificate, or it expires soon and a new one would last longer."""
    return own.issuer != signer or own.expires < min(utc_now() + RENEW_BEFORE, signer.not_valid_after_utc)


@dataclass(frozen=True, slots=True)
class Renewal:
    """The renewal job. `read_local` runs queries on this node's state, which may be out of date."""

    config: Config
    read_local: LocalReader
    metadata: MetadataClient
    proposer: Proposer
    keyring: Keyring

    async def check(self) -> bool:
        """Update the files if necessary, and return whether this member has all secret keys."""
        has_all_keys = await self.keyring.fetch_missing()
        try:
            if new_ca_file(self.config).exists():
                await self._store_new_ca()
            else:
                await self._follow_authority()
        finally:
            CERTIFICATE_EXPIRY.set(credentials.certificate_expiry(self.config).timestamp())
        credentials.require_valid(self.config)
        return has_all_keys

    async def _store_new_ca(self) -> None:
        membership = await self.read_local(get_membership)
        revocation_mark = membership.revocation_mark if membership else 0
        if revocation_mark:  # The other members of a converted cluster count as removed only until they join again.
            await store_replacement(self.proposer, KeyReplacement(revocation_mark))

        path = new_ca_file(self.config)
        token_file = path.with_name(credentials.NEW_TOKEN_FILE)
        if token_file.exists():
            await register_first_token(Token(token_file.read_bytes()), revocation_mark, self.proposer, self.keyring)
            remove_file(token_file)

        pem = path.read_bytes()
        supplied_file = path.with_name(credentials.SUPPLIED_CA_FILE)
        new = await StoredCa.encrypt(CertificateAuthority.parse(pem, pem, path.parent), self.keyring)
        await store_authority(self.proposer, Authority(replace(new, supplied=supplied_file.exists())))
        remove_file(path)
        supplied_file.unlink(missing_ok=True)

    async def _follow_authority(self) -> None:
        own = credentials.read_certificate(self.config)
        authority = await self._authority()
        if authority is None:
            return

        membership = await self.read_local(get_membership)
        revoked_before = membership.revoked.get(self.config.node.name, 0) if membership else 0
        start = renewed_from(own.chain[0], revoked_before)
        starts_too_late = start <= utc_now() < own.chain[0].not_valid_before_utc  # A fast clock has issued it.
        if not (starts_too_late or _trust_differs(own, authority) or needs_renewal(own, authority.signer.certificate)):
            return

        if own.expires > utc_now() and not starts_too_late:
            # A member that is replaying the log must not go back to a CA that the others no longer trust.
            await self.metadata.sync()
            authority = await self._authority() or authority
            if _trust_differs(own, authority):
                await self._store_file(credentials.TRUSTED_FILE, authority.trusted_pem)
        elif authority.signer.certificate not in own.trusted:
            return

        if starts_too_late or needs_renewal(own, authority.signer.certificate):
            signer = await authority.signer.decrypt(self.keyring)
            new = signer.issue(self.config.node.name, RENEWED_VALIDITY_DAYS, start)
            await self._store_file(credentials.MEMBER_FILE, new.certificate + new.key)
            log.info("certificate_renewed", extra={"expires": new.expires.isoformat()})

    async def _store_file(self, name: str, content: bytes) -> None:
        await asyncio.to_thread(credentials.store_file, self.config.data, name, content)

    async def _authority(self) -> Authority | None:
        return await self.read_local(lambda txn: get_authority(txn, self.config.cluster.id))


def _trust_differs(own: MemberCertificate, authority: Authority) -> bool:
    return own.trusted != [ca.certificate for ca in authority.trusted]


async def renew_certificate(context: ControllerContext) -> None:
    """Check the files after each change to the CA or the keys, and retry failures. A standalone node has no files."""
    renewal = Renewal(context.config, context.read_local, context.metadata, context.proposer, context.keyring)
    changes = context.watch(AUTHORITIES.name, SECRET_KEYS.name, LEADERSHIP)
    backoff = Backoff(MIN_RETRY_SECONDS, CHECK_SECONDS)
    last_reason = ""
    while True:
        try:
            is_complete = await renewal.check()
            last_reason = ""
        except (ConsensusError, RegistryError, TlsConfigError, CertificateAuthorityError, OSError) as error:
            is_complete = False
            if str(error) != last_reason:
                last_reason = str(error)
                log.warning("certificate_check_failed", extra={"reason": last_reason})

        checked_versions = changes.seen
        await changes.wait(CHECK_SECONDS if is_complete else backoff.next_delay())
        if is_complete or changes.seen != checked_versions:
            backoff.reset()


CONTROLLER = Controller(
    "certificate-renewal", renew_certificate, on_every_member=True, needs_store=False, members_only=True
)
