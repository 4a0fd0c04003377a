"""Tests the validation of the resources that configure identity providers."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from node.auth.providers.kinds import LdapProvider, OidcProvider, WorkloadIdentity

GITHUB = "https://token.actions.githubusercontent.com"
VALID: dict[type, dict[str, Any]] = {
    OidcProvider: {"issuer": "https://sso.example.com", "client_id": "meridian"},
    LdapProvider: {"url": "ldap://ldap.example.com", "user_base_dn": "dc=example"},
    WorkloadIdentity: {"issuer": GITHUB, "audience": "meridian", "claims": {"sub": ["repo:acme/**"], "ref": ["**"]}},
}


@pytest.mark.parametrize(
    ("spec_type", "change", "reason"),
    [
        (OidcProvider, {"issuer": "http://sso.example.com"}, "must start with https"),
        (OidcProvider, {"issuer": "http://127.0.0.1.example.com"}, "must start with https"),
        (OidcProvider, {"issuer": "https://user:password@sso.example.com"}, "without credentials"),
        (OidcProvider, {"ca_certificate": "ca.pem"}, "PEM"),
        (LdapProvider, {"url": "ldapi:///run/slapd"}, "must have the form"),
        (LdapProvider, {"username_attribute": "uid=*)(cn"}, "username_attribute"),
        (LdapProvider, {"group_member_attribute": "member"}, "group_base_dn is required"),
        (LdapProvider, {"required_groups": ["staff"]}, "group_base_dn is required"),
        (WorkloadIdentity, {"claims": {}}, "claims"),
        (WorkloadIdentity, {"claims": {"ref": ["refs/heads/main"]}}, "must name the owner"),
        (WorkloadIdentity, {"claims": {"repository": ["acme/app", "*/app"]}}, "must name the owner"),
        (WorkloadIdentity, {"claims": {"sub": ["repo:acme**"]}}, "must name the owner"),
        (WorkloadIdentity, {"issuer": "https://gitlab.com", "claims": {"ref": ["main"]}}, "must name the owner"),
        (WorkloadIdentity, {"issuer": "https://ci.example", "claims": {"sub": ["**"], "aud": ["a"]}}, "every token"),
        (WorkloadIdentity, {"issuer": "https://ci.example", "claims": {"sub": ["[a-z]**"]}}, "every token"),
        (WorkloadIdentity, {"claims": {"repository": ["acm[a-z]/app"]}}, "must name the owner"),
        (WorkloadIdentity, {"claims": {"repository": ["acme/app"], "actor": ["renovate[bot]"]}}, "for a bot"),
        (WorkloadIdentity, {"jwks": "[]"}, "JSON Web Key Set"),
        (WorkloadIdentity, {"jwks": '{"keys": [{"kty": "oct", "k": "AA"}]}'}, "only public keys"),
        (WorkloadIdentity, {"jwks_url": "http://keys.example.com"}, "must start with https"),
    ],
)
def test_unsafe_specs_are_refused(spec_type: type, change: dict[str, Any], reason: str) -> None:
    msgspec.convert(VALID[spec_type], spec_type)
    with pytest.raises(msgspec.ValidationError, match=reason):
        msgspec.convert(VALID[spec_type] | change, spec_type)
