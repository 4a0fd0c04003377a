"""The LDAP client. Each call opens one TLS connection, searches for the user, and binds as the user (RFC 4513)."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

import ldap3
from ldap3.core.exceptions import LDAPSocketOpenError
from ldap3.utils.conv import escape_bytes

from consensus.system import clock
from node.access import InvalidCredentials
from node.auth.providers import breaker
from node.auth.providers.breaker import CircuitBreaker, unavailable
from node.auth.providers.identity import AccountRefused, ExternalIdentity
from node.auth.providers.kinds import LdapProvider
from node.auth.providers.ldap_accounts import (
    ACCOUNT_ATTRIBUTES,
    POLICY_ATTRIBUTES,
    Attributes,
    password_version,
    why_invalid,
)
from node.config.schema import Config
from node.errors import ProviderUnavailable
from node.network import pinned_context
from node.outbound import Outbound

_MAX_INPUT_LENGTH = 1024
_MAX_RESPONSE_BYTES = 4 << 20
_START_TLS = "1.3.6.1.4.1.1466.20037"
_GROUP_ATTRIBUTES = ("memberOf", "primaryGroupID", "objectSid")
_ID_ATTRIBUTES = ("entryUUID", "objectGUID", "nsUniqueId")
# Directories report locked and disabled accounts with several result codes.
_REFUSALS = (
    "invalidCredentials",
    "inappropriateAuthentication",
    "insufficientAccessRights",
    "unwillingToPerform",
    "constraintViolation",
    "noSuchObject",
)
_REFUSED = "the user name or password is wrong"

log = logging.getLogger(__name__)


class LdapClient:
    """The client of all directories. ldap3 blocks, so each call runs in a thread.

    Its methods raise InvalidCredentials if the directory refuses a user, and ProviderUnavailable if the directory is
    down or misbehaves.
    """

    def __init__(self, config: Config) -> None:
        self._outbound = Outbound(config)
        self._breaker = CircuitBreaker()
        self._pool = ThreadPoolExecutor(breaker.MAX_CALLS, thread_name_prefix="ldap")

    async def authenticate(self, provider: LdapProvider, username: str, password: str) -> ExternalIdentity:
        """Check a password, and return the user under the name that the directory has stored."""
        # A bind without a password is anonymous and succeeds. Some directories end a password at a null byte.
        if not 0 < len(password) <= _MAX_INPUT_LENGTH or "\0" in password:
            raise InvalidCredentials(_REFUSED)
        return await self._call(provider, username, password.encode(errors="replace"))

    async def lookup(self, provider: LdapProvider, username: str) -> ExternalIdentity:
        """Return the current identity of a user who still matches the provider's filter, and whose account is valid."""
        return await self._call(provider, username, None)

    def close(self) -> None:
        """Stop the threads once their current calls have ended."""
        self._pool.shutdown(wait=False, cancel_futures=True)

    async def _call(self, provider: LdapProvider, username: str, password: bytes | None) -> ExternalIdentity:
        if not (0 < len(username) <= _MAX_INPUT_LENGTH and username.isprintable()):
            raise InvalidCredentials(_REFUSED)
        async with self._breaker.call(provider.url), asyncio.timeout(breaker.TIMEOUT_SECONDS):
            return await asyncio.wrap_future(self._pool.submit(self._identify, provider, username, password))

    def _identify(self, provider: LdapProvider, username: str, password: bytes | None) -> ExternalIdentity:
        try:
            with closing(_Directory(provider, self._outbound)) as directory:
                directory.secure()
                return directory.identify(username, password)
        except InvalidCredentials, ProviderUnavailable, TimeoutError:
            raise
        except Exception as error:  # The decoder of ldap3 raises arbitrary exceptions for malformed responses.
            reason = error.strerror if isinstance(error, OSError) else None
            raise unavailable(provider.url, reason or f"the request failed with {type(error).__name__}") from None


class _BoundedSocket:
    """A socket that limits the total time and size of its reads. ldap3 limits only the time of each read."""

    def __init__(self, inner: socket.socket) -> None:
        self.inner = inner
        self._deadline = clock.monotonic() + breaker.TIMEOUT_SECONDS
        self._received_bytes = 0

    def recv(self, size: int) -> bytes:
        if (seconds := self._deadline - clock.monotonic()) <= 0:
            raise TimeoutError
        self.inner.settimeout(seconds)
        data = self.inner.recv(size)
        self._received_bytes += len(data)
        if self._received_bytes > _MAX_RESPONSE_BYTES:
            raise ConnectionAbortedError
        return data

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)


class _Directory:
    """One connection to a directory."""

    def __init__(self, provider: LdapProvider, outbound: Outbound) -> None:
        self._provider = provider
        self._url = urlsplit(provider.url)
        port = self._url.port or (636 if self._url.scheme == "ldaps" else 389)
        self._connection = _connect(outbound, self._url.hostname or "", port)
        self._socket = self._connection.socket = _BoundedSocket(self._connection.socket)

    def close(self) -> None:
        self._socket.inner.close()

    def secure(self) -> None:
        """Start TLS and bind as the provider's account. ldap3 would verify the address instead of the host name."""
        provider = self._provider
        if self._url.scheme == "ldap":
            self._connection.extended(_START_TLS)
            self._check("StartTLS")
        context = pinned_context(provider.ca_certificate)
        self._socket.inner = context.wrap_socket(self._socket.inner, server_hostname=self._url.hostname)
        self._bind_as_provider()

    def _bind_as_provider(self) -> None:
        provider = self._provider
        if provider.bind_dn:
            if not provider.bind_password:
                raise unavailable(provider.url, "bind_dn is set, but bind_password is not")
            self._connection.rebind(provider.bind_dn, provider.bind_password.encode())
            self._check("the bind as bind_dn")

    def identify(self, username: str, password: bytes | None) -> ExternalIdentity:
        """Find the user, and check the password unless it is None."""
        provider = self._provider
        condition = f"(&{provider.user_filter}({provider.username_attribute}={escape_bytes(username.encode())}))"
        wanted = (provider.username_attribute, *_GROUP_ATTRIBUTES, *_ID_ATTRIBUTES, *ACCOUNT_ATTRIBUTES)
        entries = self._search(provider.user_base_dn, condition, wanted)

        # An unknown user takes the same round trips as a wrong password.
        unknown: dict[str, Any] = {"dn": f"cn=unknown-user,{provider.user_base_dn}", "raw_attributes": {}}
        entry = entries[0] if len(entries) == 1 else unknown
        attributes = entry["raw_attributes"]
        names = sorted(name.decode() for name in attributes.get(provider.username_attribute) or ())
        groups = self._groups(entry, names[0] if names else username)

        # An entry with several names logs in only under the first, for which the search has shown that it is unique.
        # Guesses under the other names never reach the entry, because they would multiply the limit on guesses.
        is_found = len(names) == 1 or (len(names) > 1 and names[0].casefold() == username.casefold())
        if password is not None:
            self._connection.rebind((entry if is_found else unknown)["dn"], password if is_found else b"unknown")
            if not is_found or self._connection.result["description"] in _REFUSALS:
                raise InvalidCredentials(_REFUSED)
            self._check("the bind as the user")
        if not is_found:
            raise InvalidCredentials(_REFUSED)

        policy = self._password_policy(attributes) if password is None else None
        if reason := why_invalid(attributes, policy, clock.cluster_ms() // 1000):
            raise AccountRefused(f"the directory shows that {reason}")

        # This comes after the bind, so that its round trips do not show whether a user exists.
        primary_groups = self._primary_groups(attributes, is_bound_as_user=password is not None)
        return ExternalIdentity(
            subject=self._subject(attributes),
            username=names[0],
            groups=tuple(sorted(groups.union(primary_groups or ()))),
            has_unknown_groups=not provider.group_base_dn or primary_groups is None,
            password_version=password_version(attributes),
        )

    def _subject(self, attributes: Attributes) -> str:
        for name in _ID_ATTRIBUTES:
            if values := attributes.get(name):
                return values[0].hex() if name == "objectGUID" else values[0].decode()
        reason = f"the user's entry has none of the attributes {', '.join(_ID_ATTRIBUTES)}"
        raise unavailable(self._provider.url, reason)

    def _password_policy(self, attributes: Attributes) -> Attributes:
        """Return the attributes of the user's own policy or the default one, or none if it cannot be read."""
        own_dns = attributes.get("pwdPolicySubentry")
        dn = own_dns[0].decode() if own_dns else self._provider.password_policy_dn
        if not dn:
            return {}
        if not self._connection.search(dn, "(objectClass=*)", ldap3.BASE, attributes=list(POLICY_ATTRIBUTES)):
            log.warning("ldap_password_policy_unreadable", extra={"url": self._provider.url, "dn": dn})
            return {}
        policy: Attributes = self._connection.response[0]["raw_attributes"]
        return policy

    def _groups(self, entry: dict[str, Any], username: str) -> set[str]:
        """Return the names of the groups below `group_base_dn` that list the user as a member."""
        attribute = self._provider.group_member_attribute
        base_dn = self._provider.group_base_dn
        if not base_dn:
            return set()

        if attribute.lower() == "memberof":
            dns = [dn.decode() for dn in entry["raw_attributes"].get("memberOf") or ()]
        else:
            member = username if attribute.lower() == "memberuid" else entry["dn"]
            condition = f"({attribute}={escape_bytes(member.encode())})"
            dns = [group["dn"] for group in self._search(base_dn, condition, (ldap3.NO_ATTRIBUTES,))]
        return _group_names(dns, base_dn)

    def _primary_groups(self, attributes: Attributes, *, is_bound_as_user: bool) -> set[str] | None:
        """Return the user's primary group in Active Directory if it is below `group_base_dn`, or None if it is unknown.

        Neither `memberOf` nor `member` lists that membership (MS-ADA3, section 2.120). The group's SID is the user's,
        with `primaryGroupID` as its last four bytes (MS-DTYP, section 2.4.2.2).
        """
        base_dn = self._provider.group_base_dn
        if not (base_dn and attributes.get("primaryGroupID")):
            return set()
        if not attributes.get("objectSid"):
            return None

        relative_id = int(attributes["primaryGroupID"][0])
        sid = attributes["objectSid"][0][:-4] + relative_id.to_bytes(4, "little")
        if is_bound_as_user:
            self._bind_as_provider()
        groups = self._search(base_dn, f"(objectSid={escape_bytes(sid)})", (ldap3.NO_ATTRIBUTES,))
        return _group_names([group["dn"] for group in groups], base_dn)

    def _search(self, base_dn: str, condition: str, attributes: tuple[str, ...]) -> list[dict[str, Any]]:
        self._connection.search(base_dn, condition, dereference_aliases=ldap3.DEREF_NEVER, attributes=list(attributes))
        self._check(f"the search below {base_dn}")
        return [entry for entry in self._connection.response if entry["type"] == "searchResEntry"]

    def _check(self, operation: str) -> None:
        result = self._connection.result
        if result["result"] != 0:
            raise unavailable(self._provider.url, f"{operation} failed with {result['description']}")


def _connect(outbound: Outbound, host: str, port: int) -> Any:
    """Open a connection without TLS to the first address of the host that is allowed and reachable."""
    resolved = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    addresses = [str(socket_address[0]) for *_, socket_address in resolved[:4]]
    failure: OSError = ConnectionError()
    for address in addresses:
        seconds = breaker.TIMEOUT_SECONDS / len(addresses)
        server = ldap3.Server(address, port, get_info=ldap3.NONE, connect_timeout=seconds)
        connection = ldap3.Connection(
            server, auto_referrals=False, auto_escape=False, check_names=False, read_only=True
        )
        try:
            outbound.check(address)
            connection.open(read_server_info=False)
        except PermissionError as error:
            failure = error
        except LDAPSocketOpenError:
            failure = ConnectionError(0, f"cannot connect to {host}:{port}")
            if connection.socket:
                connection.socket.close()
        else:
            return connection
    raise failure


def _group_names(dns: list[str], base_dn: str) -> set[str]:
    """Return the value of the first component, which is usually the `cn`, of each DN that is below `base_dn`."""
    base = _fold_dn(base_dn)
    return {_split_dn(dn)[0][1] for dn in dns if _fold_dn(dn)[-len(base) :] == base}


def _fold_dn(dn: str) -> list[tuple[str, str]]:
    return [(name.lower(), value.casefold()) for name, value in _split_dn(dn)]


def _split_dn(dn: str) -> list[tuple[str, str]]:
    """Split a distinguished name into pairs of attribute and unescaped value (RFC 4514)."""

    def unescape(match: re.Match[bytes]) -> bytes:
        return bytes.fromhex(match[1].decode()) if len(match[1]) == 2 else match[1]

    pairs = []
    for component in re.findall(rb"(?:\\.|[^,\\])+", dn.encode()):
        name, _, escaped = component.partition(b"=")
        value = re.sub(rb"\\([0-9a-fA-F]{2}|.)", unescape, escaped)
        pairs.append((name.strip().decode(), value.decode()))
    return pairs
