"""Join tokens as the state stores them. `node.features.operations.enrollment` creates and redeems them."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from consensus.model.members import JoinRole
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock

ID_CHARACTERS = 12  # The part of an id that people see.


class StoredToken(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A token in the state.

    Attributes:
        secret: The encrypted secret.
        expires_ms: None if it does not expire.
        creators: The caller that created it, and the principals behind that caller's key.
        revocation_mark: That of the membership at its creation. A member that is removed later has the secret.
        ca: For a single-use token, the id of the CA. The token is valid only until an operator replaces that CA.
        creator_credential: For a single-use token, the credential of `created_by`, or "" if there was no login. The
            token is valid only while that credential has the permission manage.
        name, region: The member that a single-use token is for, or that has used it.
        key, not_before: For a used single-use token, the hash of the node's key and the start of its certificate.
    """

    secret: str = ""
    reusable: bool = False
    expires_ms: int | None = None
    role: JoinRole = "auto"
    created_by: str = ""
    creators: tuple[str, ...] = ()
    revocation_mark: int | None = None
    ca: str = ""
    creator_credential: str = ""
    name: str = ""
    region: str = ""
    key: str = ""
    not_before: int = 0

    @property
    def has_expired(self) -> bool:
        """Whether the token no longer works."""
        return self.expires_ms is not None and self.expires_ms <= clock.cluster_ms()


JOIN_TOKENS = InternalKind("JoinToken", StoredToken)  # By the id of the token.


def short_id(token_id: str) -> str:
    """Return the id by which lists and messages name a token."""
    return token_id[:ID_CHARACTERS]


def stored_tokens(txn: ReadTxn) -> dict[str, StoredToken]:
    """Return all tokens by id. A token that a fast clock has extended counts as expired."""
    tokens = {}
    for stored in list_resources(txn, JOIN_TOKENS.name):
        token = JOIN_TOKENS.decode(stored.spec)
        if token.expires_ms is not None and clock.is_future(stored.time_ms, clock.cluster_ms()):
            token = replace(token, expires_ms=0)
        tokens[stored.name] = token
    return tokens


def reusable_tokens(txn: ReadTxn) -> dict[str, StoredToken]:
    """Return the reusable tokens that still work, by id."""
    tokens = stored_tokens(txn)
    return {token_id: token for token_id, token in tokens.items() if token.reusable and not token.has_expired}
