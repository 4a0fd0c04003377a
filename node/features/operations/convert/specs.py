"""The conversion of the resources that keep their name, and depend on no other resource.

Each function takes a decoded spec and returns the new one. A spec lacks the fields that had their default value.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from node.features.operations.convert.report import ConversionRefused

Spec = dict[str, Any]

_REMOVED_EXPRESSION_FIELDS = ("pushed_by", "age_seconds")


def _renamed(spec: Spec, old_field: str, new_field: str) -> Spec:
    return {new_field if field == old_field else field: value for field, value in spec.items()}


def _literal_brackets(glob: str) -> str:
    """Return a glob in which `[` still matches itself, now that it starts a character class."""
    return glob.replace("[", "[[]")


def _with_literal_brackets(spec: Spec, *fields: str) -> Spec:
    return spec | {field: list(map(_literal_brackets, spec[field])) for field in fields if field in spec}


def _signers(spec: Spec) -> Spec:
    keyless = [signer | {"identity": _literal_brackets(signer["identity"])} for signer in spec.get("keyless", ())]
    converted = _with_literal_brackets(spec, "builders", "sources")
    return converted | {"keyless": keyless} if keyless else converted


def _with_signers(spec: Spec, *fields: str) -> Spec:
    return spec | {field: _signers(spec[field]) for field in fields if spec.get(field)}


def _admission_policy(spec: Spec) -> Spec:
    from node.features.security.admission.expression import unknown_fields  # `backup list` works without its library.

    for field in unknown_fields(spec.get("expression", "")):
        if field in _REMOVED_EXPRESSION_FIELDS:
            raise ConversionRefused(f"expressions no longer have image.{field}. Remove it from the expression")

    converted = _with_signers(spec, "require_signature", "require_provenance")
    if spec.get("vulnerabilities") is not None:
        rule = {"unknown_severity": "deny"} | spec["vulnerabilities"]
        if rule.pop("third_party", "allow") == "deny":
            raise ConversionRefused("a policy can no longer refuse third-party software. Remove the field third_party")
        converted["vulnerabilities"] = rule
    return converted


def _ldap_provider(spec: Spec) -> Spec:
    """Without `group_base_dn`, all groups counted, and now none do. The last component of a DN covers its directory."""
    if spec.get("group_base_dn"):
        return spec
    _, _, root = spec["user_base_dn"].rpartition(",")
    if "=" not in root:
        raise ConversionRefused("groups now count only below group_base_dn. Set that field")
    return spec | {"group_base_dn": root.strip()}


def _workload_identity(spec: Spec) -> Spec:
    claims = spec.get("claims")
    return spec | {"claims": _with_literal_brackets(claims, *claims)} if claims else spec


def _pull_only_rule(spec: Spec) -> Spec:
    raise ConversionRefused(
        f"this kind no longer exists. Delete the rule. To keep {', '.join(spec['regions'])} from getting copies, "
        "let those members join with a token from `meridian cluster token create --role edge`"
    )


def _advisory_feed(spec: Spec) -> Spec:
    converted: Spec = {"revision": 0} | spec  # A feed without a revision is older than any, so it is converted again.
    converted["content"] = spec["content"] | {"newest_ms": converted.pop("newest_ms", {})}
    return converted


SPEC_CONVERSIONS: dict[str, Callable[[Spec], Spec]] = {
    "AdmissionPolicy": _admission_policy,
    "AdvisoryFeed": _advisory_feed,
    "DurabilityRule": lambda spec: spec | {"wait_on_push": True},
    "ImmutabilityRule": lambda spec: {"immutable": ["*"]} | _renamed(spec, "tags", "immutable"),
    "LdapProvider": _ldap_provider,
    "OidcProvider": lambda spec: spec | {"device_flow": True},
    "PrefetchRule": lambda spec: spec | {"mode": "prefetch"},
    "PullOnlyRule": _pull_only_rule,
    "ReplicationRule": lambda spec: _renamed(spec, "copies", "min_regions"),
    "ResidencyRule": lambda spec: _renamed(spec, "regions", "denied_regions"),
    "VexSource": lambda spec: _with_signers(spec, "signers"),
    "VulnerabilityException": lambda spec: _with_literal_brackets(spec, "packages"),
    "WorkloadIdentity": _workload_identity,
}
