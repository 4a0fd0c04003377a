"""Tests the LDAP client, and logins to a real node, against a real OpenLDAP server."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest

from chaos.harness.access import apply, binding
from node.access import InvalidCredentials
from node.auth.providers.kinds import LdapProvider
from node.auth.providers.ldap import LdapClient
from node.config.schema import Config, OutboundConfig
from node.errors import ProviderUnavailable
from tests.support.identity.node import create_personal_token, may_push, node_for_providers, request_token
from tests.support.identity.slapd import GROUPS, PEOPLE, Slapd, password_of, running_slapd

PASSWORD = password_of("alice")


@pytest.fixture(scope="module")
def slapd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Slapd]:
    with running_slapd(tmp_path_factory.mktemp("slapd")) as running:
        yield running


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[LdapClient]:
    monkeypatch.setattr("node.auth.providers.breaker.TIMEOUT_SECONDS", 60)
    with closing(LdapClient(Config(outbound=OutboundConfig(allowed_networks=("127.0.0.1",))))) as client:
        yield client


def _provider(slapd: Slapd, **changes: str) -> LdapProvider:
    return LdapProvider(**(slapd.spec | changes))


async def test_login_over_tls_and_start_tls(client: LdapClient, slapd: Slapd) -> None:
    alice = await client.authenticate(_provider(slapd), " ALICE", PASSWORD)
    assert (alice.username, len(alice.subject)) == ("alice", 36)
    assert await client.authenticate(_provider(slapd, url=slapd.start_tls_url), "alice", PASSWORD) == alice
    assert await client.lookup(_provider(slapd), "alice") == alice


@pytest.mark.parametrize(
    ("changes", "groups"),
    [
        ({}, ("devs", "ops, europe")),
        ({"group_base_dn": "OU=Groups, DC=example, DC=com"}, ("devs", "ops, europe")),
        ({"group_base_dn": ""}, ()),
        ({"group_member_attribute": "member"}, ("devs", "ops, europe")),
        ({"group_member_attribute": "memberUid"}, ("shell",)),
    ],
)
async def test_groups(client: LdapClient, slapd: Slapd, changes: dict[str, str], groups: tuple[str, ...]) -> None:
    assert (await client.authenticate(_provider(slapd, **changes), "Alice", PASSWORD)).groups == groups


def _sid(relative_id: int) -> bytes:
    """Return a SID of one domain (MS-DTYP, section 2.4.2.2). It has bytes that a filter must escape."""
    return b"\x01\x05\0\0\0\0\0\x05" + struct.pack("<5I", 21, 0x2A28295C, 0xFF80, 3, relative_id)


async def test_the_primary_group_of_active_directory_counts(
    client: LdapClient, slapd: Slapd, subtests: pytest.Subtests
) -> None:
    """The entries follow MS-ADA3, section 2.120: only the user's `primaryGroupID` shows that membership."""
    for dn, relative_id in [(f"cn=Domain Users,{GROUPS}", 513), (f"cn=Domain Guests,{PEOPLE}", 514)]:
        slapd.add(dn, ["device", "extensibleObject"], objectSid=_sid(relative_id))
    dana = slapd.add_user("dana", objectSid=_sid(1104), primaryGroupID="513")
    slapd.add(f"cn=testers,{GROUPS}", "groupOfNames", member=dana)
    slapd.add_user("guest", objectSid=_sid(1105), primaryGroupID="514")
    slapd.add_user("no-sid", primaryGroupID="513")

    cases = [("dana", ("Domain Users", "testers"), False), ("guest", (), False), ("no-sid", (), True)]
    for (name, groups, is_unknown), attribute in product(cases, ("memberOf", "member")):
        with subtests.test(name=name, attribute=attribute):
            provider = _provider(slapd, group_member_attribute=attribute)
            identity = await client.authenticate(provider, name, password_of(name))
            assert (identity.groups, identity.has_unknown_groups) == (groups, is_unknown)
            assert await client.lookup(provider, name) == identity


async def test_refused_logins_have_the_same_message(client: LdapClient, slapd: Slapd) -> None:
    names = ("nobody", "", "al*", "alice)(uid=*", "alice\0", r"\61lice", "\ud800", "a" * 10**6)
    passwords = ("wrong", "", "\0", f"{PASSWORD}\0", "\ud800", "a" * 10**6)
    for name, password in [*((each, PASSWORD) for each in names), *(("alice", each) for each in passwords)]:
        with pytest.raises(InvalidCredentials, match=r"^the user name or password is wrong$"):
            await client.authenticate(_provider(slapd, group_member_attribute="member"), name, password)


async def test_ambiguous_names_are_refused(client: LdapClient, slapd: Slapd) -> None:
    slapd.add_user("bob")
    slapd.add_user("mallory", uid=["mallory", "bob"])
    for name, password in [("bob", "bob"), ("bob", "mallory"), ("mallory", "mallory")]:
        with pytest.raises(InvalidCredentials):
            await client.authenticate(_provider(slapd), name, password_of(password))


async def test_lookup_notices_filtered_deleted_and_recreated_users(client: LdapClient, slapd: Slapd) -> None:
    dn = slapd.add_user("carol", employeeType="former")
    first = await client.lookup(_provider(slapd), "carol")
    with pytest.raises(InvalidCredentials):
        await client.lookup(_provider(slapd, user_filter="(!(employeeType=former))"), "carol")
    assert slapd.admin.delete(dn)
    with pytest.raises(InvalidCredentials):
        await client.lookup(_provider(slapd), "carol")
    slapd.add_user("carol")
    assert (await client.lookup(_provider(slapd), "carol")).subject != first.subject


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"bind_password": "wrong"}, "the bind as bind_dn failed with invalidCredentials"),
        ({"bind_password": ""}, "bind_password is not"),
        ({"user_base_dn": "ou=missing,dc=example,dc=com"}, "noSuchObject"),
        ({"user_filter": "((broken)"}, "InvalidFilter"),
        ({"ca_certificate": ""}, "certificate verify failed"),
    ],
)
async def test_wrong_settings_do_not_count_against_the_user(
    client: LdapClient, slapd: Slapd, changes: dict[str, str], reason: str
) -> None:
    with pytest.raises(ProviderUnavailable, match=reason):
        await client.authenticate(_provider(slapd, **changes), "alice", PASSWORD)


async def test_host_name_is_verified(client: LdapClient, slapd: Slapd) -> None:
    for url in (slapd.spec["url"], slapd.start_tls_url):
        with pytest.raises(ProviderUnavailable, match="Hostname mismatch"):
            await client.authenticate(_provider(slapd, url=url.replace("127.0.0.1", "localhost")), "alice", PASSWORD)


def test_access_to_a_node_follows_the_directory(slapd: Slapd, tmp_path: Path) -> None:
    user = slapd.add_user("dave")
    group = slapd.add(f"cn=pushers,{GROUPS}", "groupOfNames", member=user)
    provider = {"kind": "LdapProvider", "name": "corp", "spec": slapd.spec}
    with node_for_providers(tmp_path) as node:
        apply(node, provider, binding("pushers", "group:corp/pushers", "writer", "team/**"))
        assert request_token(node, username="dave", password="wrong").status_code == 401
        assert not may_push(node, request_token(node, username="corp/alice", password=PASSWORD))
        issued = request_token(node, username="Dave", password=password_of("dave"))
        refresh_token = issued.json()["refresh_token"]
        assert may_push(node, issued)
        personal_token = create_personal_token(node, refresh_token)

        apply(node, {**provider, "spec": {**slapd.spec, "url": "ldaps://127.0.0.1:1"}})
        assert request_token(node, username="dave", password=password_of("dave")).status_code == 503
        assert may_push(node, request_token(node, refresh_token=refresh_token))
        assert may_push(node, request_token(node, username="dave", password=personal_token))

        apply(node, provider)
        assert slapd.admin.delete(group)
        assert not may_push(node, request_token(node, username="dave", password=personal_token))
        assert not may_push(node, request_token(node, refresh_token=refresh_token))
        assert not may_push(node, issued)
        assert slapd.admin.delete(user)
        assert request_token(node, username="dave", password=personal_token).status_code == 401
        assert request_token(node, refresh_token=refresh_token).status_code == 401
