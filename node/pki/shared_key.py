"""Member certificates that each node issues for itself, from a CA key that all members share (`cluster.ca_key`).

Each node also creates its own copy of the CA's certificate. The copies are interchangeable, because TLS libraries
identify a CA by its name and its key, and the name is derived from the key.
"""

from __future__ import annotations

import logging
import sqlite3
import time
from contextlib import closing, suppress
from datetime import datetime

from consensus.db.reader import open_reader
from consensus.errors import ConsensusError
from consensus.state.read.cluster import stored_membership
from consensus.system import clock
from node.config.schema import Config
from node.pki.ca import CA_CERTIFICATE, RENEW_BEFORE, RENEWED_VALIDITY_DAYS, CertificateAuthority, renewed_from
from node.pki.ca_key import load_authorities
from node.pki.certificates import MemberCertificate, utc_now
from node.pki.credentials import MEMBER_FILE, TRUSTED_FILE, read_certificate, store_file
from node.pki.reloading import TlsConfigError

log = logging.getLogger(__name__)


def update_certificate(config: Config) -> None:
    """Issue this member's certificate if it has none, if it expires soon, or if the CA keys have changed.

    Issuing the first certificate blocks for up to a second.

    Raises:
        TlsConfigError: see `load_authorities`.
        OSError: the certificate could not be stored.
    """
    authorities = load_authorities(config)
    own = None
    with suppress(TlsConfigError):
        own = read_certificate(config)
    if own and _is_current(own, authorities) and not own.problem(config.node.name, config.cluster.id):
        return

    # The removal of a member revokes the certificates that became valid before it. A renewal must not undo that. A
    # first certificate is not backdated, so that a node with an empty disk can reuse a removed member's name at once.
    not_before = renewed_from(own.chain[0], _revoked_before(config)) if own else _wait_for_next_second()
    if not_before > utc_now() + RENEW_BEFORE:
        return  # This machine's clock is far behind, and the new certificate could end before it starts.

    issued = authorities[0].issue(config.node.name, RENEWED_VALIDITY_DAYS, not_before)
    store_file(config.data, TRUSTED_FILE, b"".join(authority.files[CA_CERTIFICATE] for authority in authorities))
    store_file(config.data, MEMBER_FILE, issued.certificate + issued.key)
    log.info("certificate_issued", extra={"expires": issued.expires.isoformat(), "ca_keys": len(authorities)})


def _wait_for_next_second() -> datetime:
    """Return the current time once no earlier revocation covers it. A revocation lasts to the end of its second."""
    time.sleep(1 - clock.wall_ms() % 1000 / 1000)
    return utc_now()


def _is_current(own: MemberCertificate, authorities: list[CertificateAuthority]) -> bool:
    trusted_keys = [certificate.public_key() for certificate in own.trusted]
    has_same_keys = trusted_keys == [authority.key.public_key() for authority in authorities]
    return has_same_keys and own.issuer == own.trusted[0] and own.expires > utc_now() + RENEW_BEFORE


def _revoked_before(config: Config) -> int:
    """Return the value of `Membership.revoked` for this member in the local state, or 0 if that is unknown."""
    with suppress(ConsensusError, sqlite3.Error, OSError), closing(open_reader(config.data / "state")) as connection:
        if membership := stored_membership(connection):
            return membership.revoked.get(config.node.name, 0)
    return 0
