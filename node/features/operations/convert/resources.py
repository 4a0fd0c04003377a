"""The conversion of all resources of a state. `specs` has the changes to single specs."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import count
from typing import NamedTuple

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model.globs import has_wildcard
from consensus.model.manifest import MAX_INTEGER
from consensus.model.projects import project_of, repositories_of, split_name
from consensus.model.resource_index import StoredResource
from consensus.model.rules import HISTORY_SETTINGS, QUOTA_KIND, SCAN_SETTINGS, SETTINGS_KIND
from node.errors import SecretUnavailable
from node.features.operations.convert.report import ConversionRefused, Report
from node.features.operations.convert.specs import SPEC_CONVERSIONS, Spec
from node.resources.keys import decrypt_with, encrypt_with
from node.resources.kinds import SINGLETON_NAME, KindCatalog

_MERGED_KINDS = {
    "ImmutabilityRule": "TagRule",
    "TagNamingRule": "TagRule",
    "CopyRule": "DurabilityRule",
    "PrefetchRule": "ReplicationRule",
}
_SECTIONS = {"HistoryPolicy": "history", "ScanPolicy": "scan", "UpgradePolicy": "upgrade", "AnomalyPolicy": "anomalies"}
_SETTINGS_SOURCES = (SETTINGS_KIND, "InitialSettings", *_SECTIONS)
# A converted cluster gets a new CA, for which the old join tokens are not valid. The other kinds no longer exist.
_DROPPED_KINDS = (
    *("ClusterAuthority", "JoinToken"),
    *("CatalogerChoice", "DrillRecord", "ImportReservation", "VexWithdrawals"),
)
# The kinds whose mod indexes go, each with the kind that takes them over.
SUCCESSORS: dict[str, str | None] = {
    **dict.fromkeys((*_DROPPED_KINDS, *_SECTIONS, "InitialSettings", "PullOnlyRule")),
    **_MERGED_KINDS,
    "HistoryPolicy": HISTORY_SETTINGS,
    "ScanPolicy": SCAN_SETTINGS,
}

_DEFAULT_COPIES = 2
_OLD_MAX_EVENTS = 2_000_000
_MAX_NAME_STEM = 58  # A name has at most 63 characters, and may get a number.
_TOKEN_PURPOSE = "the identity provider's refresh token"  # noqa: S105


class NodeInputs(NamedTuple):
    """The inputs of a conversion that come from the node's files, and not from its state.

    Attributes:
        keys: The secret keys by id.
        settings: The fields of ClusterSettings that the old configuration file had. The state takes precedence.
    """

    keys: Mapping[str, bytes]
    settings: Spec


def convert_resources(old: Sequence[StoredResource], node_inputs: NodeInputs, report: Report) -> list[StoredResource]:
    """Return the converted resources. Those that cannot be converted are added to the report's problems instead."""
    return _Converter(old, node_inputs, report).run()


def find_invalid(resources: Iterable[StoredResource], kinds: KindCatalog) -> list[str]:
    """Return a problem for each converted resource that this release rejects, and for each kind that has too many."""
    public = {kind.name: kind for kind in kinds.public}
    problems = []
    counts = Counter[tuple[str, str]]()
    for resource in resources:
        if kind := public.get(resource.kind):
            project, _ = split_name(resource.name)
            counts[kind.name, project] += 1
            try:
                msgspec.convert(kind.without_secrets(resource.spec), kind.spec_type)
            except DECODE_ERRORS as error:
                problems.append(f"{kind.name} {resource.name}: it is no longer valid: {error}. Change or delete it")

    for (kind_name, project), number in counts.items():
        limit = public[kind_name].max_per_project if project else public[kind_name].max_count
        if number > limit and kind_name in _MERGED_KINDS.values():
            owner = f"project {project}" if project else "the cluster"
            problems.append(f"{kind_name}: {owner} would have {number} of these, and may have {limit}. Combine some")
    return problems


class _Converter:
    def __init__(self, old: Sequence[StoredResource], node_inputs: NodeInputs, report: Report) -> None:
        self._old = defaultdict[str, list[StoredResource]](list)
        for resource in old:
            self._old[resource.kind].append(resource)
        self._taken = {(resource.kind, resource.name) for resource in old}
        self._node_inputs = node_inputs
        self._report = report
        self._converted: list[StoredResource] = []

    def run(self) -> list[StoredResource]:
        settings = self._convert_settings()
        self._convert_quotas(has_default=bool(settings.get("default_quota")))
        self._convert_external_users()

        is_done = (*_DROPPED_KINDS, *_SETTINGS_SOURCES, QUOTA_KIND, "ExternalUser")
        for kind, resources in self._old.items():
            if kind not in is_done:
                for resource in resources:
                    self._convert(resource)

        self._keep_default_copies(settings.get("default_copies", _DEFAULT_COPIES))
        self._note_changed_behavior()
        return self._converted

    def _convert(self, resource: StoredResource) -> None:
        if conversion := SPEC_CONVERSIONS.get(resource.kind):
            try:
                resource = _with_spec(resource, conversion(_spec_of(resource)))
            except ConversionRefused as error:
                self._report.problems.append(f"{resource.kind} {resource.name}: {error}")
                return

        if new_kind := _MERGED_KINDS.get(resource.kind):
            name = self._free_name(new_kind, resource.name)
            self._report.notes.append(f"{resource.kind} {resource.name} becomes {new_kind} {name}")
            resource = resource._replace(kind=new_kind, name=name)
        self._converted.append(resource)

    def _free_name(self, kind: str, wanted: str) -> str:
        """Take a name, with a number after it if another resource of the kind has it."""
        _, short_name = split_name(wanted)
        stem = wanted.removesuffix(short_name) + short_name[:_MAX_NAME_STEM]
        numbers = count(2)
        name = wanted
        while (kind, name) in self._taken:
            name = f"{stem}-{next(numbers)}"
        self._taken.add((kind, name))
        return name

    def _singleton(self, kind: str) -> Spec:
        return next(map(_spec_of, self._old[kind]), {})

    def _convert_settings(self) -> Spec:
        given = {field: value for field, value in self._singleton(SETTINGS_KIND).items() if value is not None}
        settings = self._node_inputs.settings | self._singleton("InitialSettings") | given
        sections = {section: self._singleton(kind) for kind, section in _SECTIONS.items()}
        sections["history"].setdefault("max_events", _OLD_MAX_EVENTS)
        sections["scan"].pop("use_syft", None)
        settings |= {section: fields for section, fields in sections.items() if fields}

        for kind, section in _SECTIONS.items():
            if self._old[kind]:
                self._report.notes.append(f"{kind} becomes the section {section} of {SETTINGS_KIND}")
        sources = [resource for kind in _SETTINGS_SOURCES for resource in self._old[kind]]
        first = StoredResource(SETTINGS_KIND, SINGLETON_NAME, b"", 1, "", 0, "system")
        newest = max(sources, key=lambda resource: resource.version, default=first)
        owner = next((resource.owner for resource in self._old[SETTINGS_KIND]), "")
        self._converted.append(_with_spec(newest._replace(kind=SETTINGS_KIND, owner=owner), settings))
        return settings

    def _convert_quotas(self, *, has_default: bool) -> None:
        """Name each quota after its project. If a project has several, the lowest of each limit applies."""
        by_project: dict[str, StoredResource] = {}
        for quota in self._old[QUOTA_KIND]:
            spec = _spec_of(quota)
            project = _only_project(spec.pop("repositories"))
            limits = {field: limit for field, limit in spec.items() if limit is not None}
            if project is None:
                self._report.problems.append(
                    f"Quota {quota.name}: a quota now covers exactly one project. Replace it with quotas that each "
                    "list one PROJECT/**, or delete it"
                )
                continue

            earlier = _spec_of(by_project[project]) if project in by_project else {}
            lowest = earlier | {field: min(limit, earlier.get(field, limit)) for field, limit in limits.items()}
            by_project[project] = _with_spec(quota._replace(name=project), lowest)
            if project != quota.name:
                self._report.notes.append(f"Quota {quota.name} becomes Quota {project}")

        for project, quota in by_project.items():
            if _spec_of(quota):
                self._converted.append(quota)
            elif has_default:  # A quota now needs a limit, and this one exempts its project from the default quota.
                self._converted.append(_with_spec(quota, {"max_tags": MAX_INTEGER}))
            else:
                self._report.notes.append(f"Quota {project} has no limit and goes, because every project is measured")

    def _keep_default_copies(self, default_copies: int) -> None:
        """Add a rule beside each cluster-wide DurabilityRule that would now lower the copies below the default."""
        for rule in self._old["DurabilityRule"]:
            spec = _spec_of(rule)
            if "/" not in rule.name and spec["copies"] < default_copies:
                name = self._free_name(rule.kind, rule.name)
                background = {"repositories": spec["repositories"], "copies": default_copies}
                self._converted.append(_with_spec(rule._replace(name=name), background))
                self._report.notes.append(f"the new DurabilityRule {name} keeps the default copies beside {rule.name}")

    def _convert_external_users(self) -> None:
        """Record each user's issuer and name. The user of a deleted provider has no issuer, and cannot log in."""
        issuers = {provider.name: _spec_of(provider)["issuer"] for provider in self._old["OidcProvider"]}
        issuers |= {provider.name: f"ldap:{provider.name}" for provider in self._old["LdapProvider"]}
        for user in self._old["ExternalUser"]:
            provider, _, username = user.name.partition("/")
            issuer = issuers.get(provider, "")
            spec: Spec = {"has_unknown_groups": False} | _spec_of(user)
            token = self._convert_token(spec.get("provider_token", ""), issuer)
            spec |= {"issuer": issuer, "username": username, "provider_token": token}
            self._converted.append(_with_spec(user, spec))

    def _convert_token(self, encrypted: str, issuer: str) -> str:
        """Remove the issuer from an encrypted refresh token. Without the token, its user must log in again."""
        key_id, _, _ = encrypted.partition(":")
        key = self._node_inputs.keys.get(key_id)
        if key is None:
            return ""
        try:
            token_issuer, _, token = decrypt_with(key, encrypted, _TOKEN_PURPOSE).partition(" ")
        except SecretUnavailable:
            return ""
        return encrypt_with(key, token, _TOKEN_PURPOSE) if token_issuer == issuer else ""

    def _note_changed_behavior(self) -> None:
        notes = self._report.notes
        for scanner in self._old["ExternalScanner"]:
            notes.append(f"ExternalScanner {scanner.name} now replaces the built-in scanner in its repositories")
        if self._old["VexWithdrawals"]:
            notes.append("a VEX statement that withdraws another now counts only while its attestation exists")
        if "max_unpacked_bytes" in self._singleton("ScanPolicy"):
            notes.append("scan.max_unpacked_bytes now limits a whole image, and not each layer")


def _only_project(globs: list[str]) -> str | None:
    """Return the project whose repositories the globs select, or None unless they select all of exactly one."""
    project = project_of(globs[0])
    is_whole = repositories_of(project) in globs and not has_wildcard(project)
    return project if is_whole and all(project_of(glob) == project for glob in globs) else None


def _spec_of(resource: StoredResource) -> Spec:
    return msgspec.json.decode(resource.spec, type=Spec)


def _with_spec(resource: StoredResource, spec: Spec) -> StoredResource:
    return resource._replace(spec=msgspec.json.encode(spec))
