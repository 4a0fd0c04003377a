"""The files that hold a member's certificate, its key and the CA certificates that it trusts.

The cluster issues them, and they are in `<data>/tls`.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from consensus.system import atomic_file
from consensus.system.directories import make_directory
from node.config.schema import Config
from node.pki.reloading import TlsConfigError

if TYPE_CHECKING:
    from node.pki.ca import CertificateAuthority
    from node.pki.certificates import MemberCertificate

TLS_DIRECTORY = "tls"
TRUSTED_FILE = "ca.crt"
MEMBER_FILE = "member.pem"  # The certificate and its key are one file, so that they are replaced together.
NEW_CA_FILE = "new-ca.pem"  # The CA of a new cluster with its key, until the node has stored it in the log.
SUPPLIED_CA_FILE = "new-ca-supplied"  # Exists beside that file if an operator has supplied the CA.
NEW_TOKEN_FILE = "new-token"  # noqa: S105  # The secret of a new cluster's reusable token, likewise.

_RUNBOOK = "See docs/how-to/manage-certificates.md"


class CredentialPaths(NamedTuple):
    """The paths of three PEM files. `certificate` and `key` may be the same file."""

    ca: Path
    certificate: Path
    key: Path


def credential_paths(config: Config) -> CredentialPaths:
    """Return the files that this member uses now."""
    directory = config.data / TLS_DIRECTORY
    return CredentialPaths(directory / TRUSTED_FILE, directory / MEMBER_FILE, directory / MEMBER_FILE)


def read_files(config: Config) -> list[bytes]:
    """Return the contents of the files in `credential_paths`.

    Raises:
        TlsConfigError: a file cannot be read.
    """
    try:
        return [path.read_bytes() for path in credential_paths(config)]
    except OSError as error:
        raise TlsConfigError(
            f"member {config.node.name} has no usable certificate: {error.filename}: {error.strerror}. Get one with "
            "`meridian cluster join TOKEN`: see docs/how-to/manage-members.md#replace-a-member"
        ) from error


def read_certificate(config: Config, contents: Sequence[bytes] = ()) -> MemberCertificate:
    """Parse `contents`, by default those of this member's files.

    Raises:
        TlsConfigError: a file is unreadable or invalid, or the key does not belong to the certificate.
    """
    from node.pki.certificates import MemberCertificate  # The supervisor does not need to load the X.509 library.

    try:
        ca, certificate, key = contents or read_files(config)
        return MemberCertificate.parse(ca, certificate, key)
    except ValueError as error:
        files = ", ".join(map(str, dict.fromkeys(credential_paths(config))))
        raise TlsConfigError(f"{files}: {error}. Install this member's own files. {_RUNBOOK}") from error


def require_valid(config: Config, contents: Sequence[bytes] = ()) -> None:
    """Raise TlsConfigError if `read_certificate` does, or if the other members would reject the certificate."""
    if problem := read_certificate(config, contents).problem(config.node.name, config.cluster.id):
        raise TlsConfigError(
            f"{credential_paths(config).certificate}: {problem}. The node renews an expired certificate when it runs. "
            f"{_RUNBOOK}"
        )


def check_credentials(config: Config) -> list[str]:
    """Return the problems with this member's certificate, each with its remedy. A standalone node has none."""
    try:
        if config.is_member:
            require_valid(config)
    except TlsConfigError as error:
        return [str(error)]
    return []


def certificate_expiry(config: Config) -> datetime:
    """Return the time at which this member's certificate or its CA expires. Raises as `read_certificate` does."""
    return read_certificate(config).expires


def store_file(data_dir: Path, name: str, content: bytes) -> None:
    """Replace a file in `<data>/tls`, atomically and durably. Raises OSError on failure."""
    make_directory(data_dir / TLS_DIRECTORY)
    atomic_file.put(data_dir / TLS_DIRECTORY / name, content)


def create_credentials(data_dir: Path, authority: CertificateAuthority, member: str, revoked: int = 0) -> None:
    """Store the CA and a certificate for the only member of a new cluster, which moves the CA into the log.

    `revoked` is the value of `Membership.revoked` for the member's name. Raises OSError on failure.
    """
    from node.pki.ca import RENEWED_VALIDITY_DAYS, valid_from

    issued = authority.issue(member, RENEWED_VALIDITY_DAYS, valid_from(revoked))
    store_file(data_dir, NEW_CA_FILE, b"".join(authority.files.values()))
    store_file(data_dir, TRUSTED_FILE, issued.ca)
    store_file(data_dir, MEMBER_FILE, issued.certificate + issued.key)
