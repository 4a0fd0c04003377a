"""The resources that configure identity providers. The CLI imports this module, so it must stay free of clients."""

from __future__ import annotations

import ipaddress
import ssl
from collections import defaultdict
from collections.abc import Mapping
from typing import Annotated
from urllib.parse import urlsplit

import msgspec
from msgspec import Meta

from consensus.model.globs import END, TextGlob, literal_prefix, without_classes
from consensus.model.projects import split_name
from consensus.model.spec import CLUSTER_WIDE_ONLY, ResourceSpec
from node.resources.kinds import InvalidField, KindGroup, ResourceKind, Review, Secret

DEFAULT_SESSION_SECONDS = 3600
OFFLINE_SCOPE = "offline_access"  # It asks for a refresh token (OpenID Connect Core 1.0, section 11).
GOOGLE_ISSUER = "https://accounts.google.com"
GITHUB_ISSUER = "https://token.actions.githubusercontent.com"
DEFAULT_USERNAME_CLAIM = "preferred_username"
DEFAULT_GROUPS_CLAIM = "groups"
KEY_FIELDS = ("jwks", "jwks_url", "jwks_bearer_token", "ca_certificate")  # A project's identity cannot set these.

_PRINTABLE = f"^[ -~]+{END}"
_Url = Annotated[str, Meta(max_length=1024, pattern=f"^([!-~]+)?{END}")]
_Text = Annotated[str, Meta(min_length=1, max_length=255, pattern=_PRINTABLE)]
_ClaimGlob = Annotated[TextGlob, Meta(min_length=1, max_length=255)]
_Dn = Annotated[str, Meta(max_length=1024)]
_Attribute = Annotated[str, Meta(max_length=63, pattern=f"^[A-Za-z][A-Za-z0-9-]*{END}")]
_Filter = Annotated[str, Meta(max_length=1024, pattern=rf"^\(.+\){END}")]
_Issuer = Annotated[_Url, Meta(description="The issuer's URL, exactly as in the `iss` claim of its tokens.")]
_CaCertificate = Annotated[
    str, Meta(max_length=16_384, description="PEM certificates to trust instead of the system's authorities.")
]
_RequiredGroups = Annotated[
    tuple[Annotated[str, Meta(min_length=1, max_length=190)], ...],
    Meta(
        max_length=64, description="A user must be in one of these groups, named without `PROVIDER/`. Empty admits all."
    ),
]

# Anyone can get a token from these issuers, and controls all of its claims except those that name the owner.
_OWNER_CLAIMS = {
    GITHUB_ISSUER: ("repository_id", "repository_owner_id", "repository", "repository_owner", "sub"),
    "https://gitlab.com": ("project_id", "namespace_id", "project_path", "namespace_path", "sub"),
}
# Each repository at GitHub chooses the keys of its `sub`. Only these name the owner of the repository that runs a job.
_GITHUB_OWNER_KEYS = (
    *("repo", "repository", "repository_id", "repository_owner", "repository_owner_id"),
    *("workflow_ref", "enterprise", "enterprise_id"),
)


class OidcProvider(ResourceSpec, frozen=True):
    """An OpenID Connect provider at which people sign in. Its users and groups are named `PROVIDER/NAME`."""

    issuer: _Issuer
    client_id: Annotated[_Text, Meta(description="The id of the registry's client at the provider.")]
    client_secret: Annotated[Secret, Meta(description="The client's secret. A public client has none.")] = ""
    scopes: Annotated[tuple[_Text, ...], Meta(max_length=32, description="The scopes to request besides `openid`.")] = (
        "profile",
    )
    username_claim: Annotated[
        _Text,
        Meta(
            description="The claim with the user's name. Choose one that users cannot edit themselves. If the provider "
            "does not send the default one, the name is the verified email address."
        ),
    ] = DEFAULT_USERNAME_CLAIM
    groups_claim: Annotated[
        _Text,
        Meta(
            description="The claim that lists the user's groups. Write a nested claim as `/outer/inner`. At Google, "
            "the default is the user's Workspace domain."
        ),
    ] = DEFAULT_GROUPS_CLAIM
    required_groups: _RequiredGroups = ()
    device_flow: Annotated[
        bool,
        Meta(description="Whether to allow `meridian login --device`. A user can be tricked into approving its code."),
    ] = False
    ca_certificate: _CaCertificate = ""

    def __post_init__(self) -> None:
        check_https("issuer", self.issuer)
        _check_certificates(self.ca_certificate)


class LdapProvider(ResourceSpec, frozen=True):
    """An LDAP directory that checks passwords. Its users and groups are named `PROVIDER/NAME`."""

    url: Annotated[_Url, Meta(description="`ldaps://HOST[:PORT]`, or `ldap://HOST[:PORT]`, which requires StartTLS.")]
    user_base_dn: Annotated[_Dn, Meta(min_length=1, description="The entry below which users are searched.")]
    bind_dn: Annotated[_Dn, Meta(description="The account that searches. Without one, searches are anonymous.")] = ""
    bind_password: Annotated[Secret, Meta(description="The password of `bind_dn`.")] = ""
    username_attribute: Annotated[
        _Attribute, Meta(description="The attribute with the user's name. Active Directory uses `sAMAccountName`.")
    ] = "uid"
    user_filter: Annotated[_Filter, Meta(description="A filter that users must match.")] = "(objectClass=person)"
    group_base_dn: Annotated[_Dn, Meta(description="Only the groups below this entry count. Without it, none do.")] = ""
    group_member_attribute: Annotated[
        _Attribute,
        Meta(description="`memberOf` reads the user's entry. `member`, `uniqueMember` or `memberUid` searches groups."),
    ] = "memberOf"
    required_groups: _RequiredGroups = ()
    password_policy_dn: Annotated[
        _Dn, Meta(description="OpenLDAP's default password policy, which says when passwords expire and lockouts end.")
    ] = ""
    ca_certificate: _CaCertificate = ""

    def __post_init__(self) -> None:
        url = urlsplit(self.url)
        if url.scheme not in ("ldap", "ldaps") or not url.hostname or url.port == 0 or url.path.strip("/"):
            raise ValueError("url must have the form ldaps://HOST[:PORT] or ldap://HOST[:PORT]")
        if "@" in url.netloc:
            raise ValueError("url must not contain credentials. Use bind_dn and bind_password.")
        uses_groups = self.required_groups or self.group_member_attribute.lower() != "memberof"
        if uses_groups and not self.group_base_dn:
            raise ValueError("group_base_dn is required to use groups")
        _check_certificates(self.ca_certificate)


class WorkloadIdentity(ResourceSpec, frozen=True):
    """A rule that lets CI jobs or pods log in with their platform's OIDC token, as the subject `workload:NAME`.

    In a project, the subject is `workload:PROJECT/NAME`, and the issuer's keys come from a cluster-wide identity with
    the same issuer. One without `audience` and `claims` only registers its issuer for projects, and admits nobody.
    """

    issuer: _Issuer
    audience: Annotated[
        _Text, Meta(description="A value that `aud` must contain. Use one that only Meridian accepts.")
    ] = ""
    claims: Annotated[
        dict[_Text, Annotated[tuple[_ClaimGlob, ...], Meta(min_length=1, max_length=32)]],
        Meta(
            min_length=1,
            max_length=16,
            description="Each claim must match one of its globs. Write a nested claim as `/outer/inner` (RFC 6901).",
        ),
        Meta(title="Required claims"),
    ] = msgspec.field(default_factory=dict)
    session_seconds: Annotated[
        int,
        Meta(ge=60, le=86_400, description="How long a login lasts, even if the workload's token expires sooner."),
        Meta(title="Length of a login"),
    ] = DEFAULT_SESSION_SECONDS
    jwks: Annotated[
        str,
        Meta(max_length=16_384, description="The issuer's public keys as a JSON Web Key Set. Nothing is fetched."),
        Meta(title="Public keys of the issuer"),
        CLUSTER_WIDE_ONLY,
    ] = ""
    jwks_url: Annotated[
        _Url,
        Meta(description="The URL of the key set. By default, discovery provides it."),
        Meta(title="URL of the public keys"),
        CLUSTER_WIDE_ONLY,
    ] = ""
    jwks_bearer_token: Annotated[
        Secret,
        Meta(description="A token that is sent to `jwks_url`."),
        Meta(title="Token for that URL"),
        CLUSTER_WIDE_ONLY,
    ] = ""
    ca_certificate: Annotated[_CaCertificate, CLUSTER_WIDE_ONLY] = ""

    def __post_init__(self) -> None:
        if self.jwks and self.jwks_url:
            raise ValueError("set either jwks or jwks_url, not both")
        if self.jwks:
            _check_public_keys(self.jwks)
        else:
            check_https("jwks_url" if self.jwks_url else "issuer", self.jwks_url or self.issuer)
        _check_certificates(self.ca_certificate)
        if bool(self.audience) != bool(self.claims):
            missing = "claims" if self.audience else "audience"
            raise ValueError(f"{missing} is required, unless both audience and claims are left out")
        if self.claims:
            self._check_claims()

    def _check_claims(self) -> None:
        if any("[bot]" in glob for globs in self.claims.values() for glob in globs):
            raise ValueError("claims has the character class [bot], which matches one letter; for a bot, write [[]bot]")

        if owner_claims := _OWNER_CLAIMS.get(self.issuer):
            if not any(self._restricts_owner(claim) for claim in owner_claims):
                raise ValueError(
                    f"anyone can get a token from {self.issuer}, so claims must name the owner without wildcards in "
                    f"one of {', '.join(owner_claims)}"
                )
        elif not any(_excludes_some_tokens(claim, globs) for claim, globs in self.claims.items()):
            raise ValueError("claims would admit every token of the issuer. Restrict a claim such as sub.")

    def _restricts_owner(self, claim: str) -> bool:
        return all(_names_owner(glob) for glob in self.claims.get(claim, ("*",)))


def registered_issuers(specs: Mapping[str, bytes]) -> dict[str, str]:
    """Map each issuer that projects may use to the name of the cluster-wide identity that provides its keys.

    `specs` has stored identities by name. Those without claims take precedence. An issuer whose identities disagree
    about its keys is left out, because two Kubernetes clusters can have the same issuer.
    """
    by_issuer = defaultdict[str, dict[str, dict[str, object]]](dict)
    for name, encoded in specs.items():
        if not split_name(name)[0]:
            spec = msgspec.json.decode(encoded)
            by_issuer[spec["issuer"]][name] = spec

    registered = {}
    for issuer, identities in by_issuer.items():
        names = [name for name, spec in identities.items() if not spec.get("claims")] or list(identities)
        key_sources = {(identities[name].get("jwks", ""), identities[name].get("jwks_url", "")) for name in names}
        if len(key_sources) == 1:
            registered[issuer] = min(names)
    return registered


async def review_workloads(review: Review) -> None:
    """Check the changed identities. One of a project must use a registered issuer, and bring no keys or URLs."""
    issuers = registered_issuers({name: spec for _, name, spec in review.after})
    for kind, name, encoded in sorted(set(review.after) - set(review.before)):
        spec = msgspec.json.decode(encoded)
        if spec["issuer"] == GITHUB_ISSUER and spec.get("claims"):
            _check_github_subjects(name, spec["claims"])
        if not split_name(name)[0]:
            continue

        if supplied := [field for field in KEY_FIELDS if spec.get(field)]:
            raise ValueError(f"{kind} {name} cannot set {supplied[0]}, which comes from the issuer's registration")
        if not spec.get("claims"):
            raise ValueError(f"{kind} {name} needs audience and claims")
        if spec["issuer"] not in issuers:
            raise InvalidField(
                "issuer",
                f"{kind} {name} uses the issuer {spec['issuer']}, which is not registered. An administrator registers "
                f"it with one cluster-wide {kind} that has this issuer and no audience or claims, or by connecting "
                "GitHub Actions or GitLab to any project in the console.",
            )


def _check_github_subjects(name: str, claims: Mapping[str, list[str]]) -> None:
    """Raise ValueError if only `sub` restricts the owner, and any repository could customize its `sub` to match.

    This is not part of the spec's own validation, because stored identities must remain readable.
    """
    other_claims = set(_OWNER_CLAIMS[GITHUB_ISSUER]) - {"sub"}
    if any(all(map(_names_owner, claims[claim])) for claim in other_claims.intersection(claims)):
        return

    for glob in claims.get("sub", ()):
        keys = literal_prefix(glob).split(":")[:-1:2]
        if set(keys).isdisjoint(_GITHUB_OWNER_KEYS):
            raise InvalidField(
                "claims",
                f"any repository at GitHub can get a token whose sub matches {glob}, so WorkloadIdentity {name} also "
                "needs the claim repository_id or repository_owner_id",
            )


def check_https(field: str, value: str) -> None:
    """Raise ValueError unless the value is an https URL, or an http URL on the loopback interface."""
    url = urlsplit(value)
    if not url.hostname or url.port == 0 or "@" in url.netloc or url.fragment:
        raise ValueError(f"{field} must be a URL with a host, and without credentials or a fragment")
    if url.scheme != "https" and not (url.scheme == "http" and _is_loopback(url.hostname)):
        raise ValueError(f"{field} must start with https://, unless its host is a loopback address")


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _excludes_some_tokens(claim: str, globs: tuple[str, ...]) -> bool:
    is_same_in_all_tokens = claim.lstrip("/") in ("iss", "aud")
    return not is_same_in_all_tokens and all(without_classes(glob).strip("*?/:") for glob in globs)


def _names_owner(glob: str) -> bool:
    prefix = literal_prefix(glob)
    return prefix == glob or "/" in prefix


def _check_certificates(pem: str) -> None:
    try:
        if pem:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem)
    except ssl.SSLError, TypeError, ValueError:
        raise ValueError("ca_certificate must contain certificates in PEM format") from None


class _KeySet(msgspec.Struct):
    keys: Annotated[list[dict[str, object]], Meta(min_length=1)]


def _check_public_keys(jwks: str) -> None:
    try:
        keys = msgspec.json.decode(jwks, type=_KeySet).keys
    except msgspec.DecodeError, RecursionError:
        raise ValueError('jwks must be a JSON Web Key Set: {"keys": [...]}') from None
    if any("d" in key or "k" in key for key in keys):
        raise ValueError("jwks must contain only public keys")


OIDC_PROVIDER = ResourceKind(
    "OidcProvider",
    OidcProvider,
    title="Single sign-on provider",
    group=KindGroup.ACCESS,
    max_count=16,
    secret_scope=("issuer", "client_id", "ca_certificate"),
    main_fields=("issuer", "client_id", "client_secret"),
)
LDAP_PROVIDER = ResourceKind(
    "LdapProvider",
    LdapProvider,
    title="LDAP directory",
    group=KindGroup.ACCESS,
    max_count=16,
    secret_scope=("url", "bind_dn", "ca_certificate"),
    main_fields=("url", "user_base_dn", "bind_dn", "bind_password"),
)
WORKLOAD_IDENTITY = ResourceKind(
    "WorkloadIdentity",
    WorkloadIdentity,
    title="CI identity",
    group=KindGroup.ACCESS,
    max_count=1000,
    secret_scope=("jwks_url", "ca_certificate"),
    review=review_workloads,
    related=("WorkloadIdentity",),
    max_per_project=50,
    is_independent=True,
    is_account=True,
    main_fields=("issuer", "audience", "claims"),
)
