"""The conversion of all of Harbor's settings into resources. Everything here is a pure function."""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from operator import attrgetter

from consensus.model.rules import QUOTA_KIND
from consensus.state.read.events import EventType
from node.features.external.harbor.accounts import AccountConverter
from node.features.external.harbor.admission import add_admission_policies
from node.features.external.harbor.draft import Draft, Unconvertible
from node.features.external.harbor.model import HarborWebhook, NamedObject, WebhookTarget
from node.features.external.harbor.patterns import InexactPattern, repository_globs
from node.features.external.harbor.settings import HarborExport, ProjectExport
from node.features.external.harbor.tag_rules import TagRuleConverter
from node.schemas.resources import MANUAL_OWNER

DOCKER_HUB_URL = "https://registry-1.docker.io"  # Harbor stores the address of Docker Hub's website.

_IMAGE_EVENTS = {"PUSH_ARTIFACT": EventType.TAG_SET, "DELETE_ARTIFACT": EventType.MANIFEST_DELETED}
_SCAN_EVENTS = {"SCANNING_COMPLETED": EventType.SCAN_COMPLETED, "SCANNING_FAILED": EventType.SCAN_FAILED}
_EVENTS = {"http": _IMAGE_EVENTS, "slack": _IMAGE_EVENTS | _SCAN_EVENTS}  # By the type of the receiver.
_FORMATS = {"http": "harbor", "slack": "slack"}
_ORIGIN_AND_PATH = re.compile(r"(https?://[^/?#]*|)([^#]*)")
_RENAMED = "Imported from Harbor, where its name is "
_SWITCHES = {
    "auto_scan": "set up scanning in Meridian",
    "auto_sbom_generation": "set up scanning in Meridian",
}
_CACHE_LIMITS = ("proxy_speed_kb", "max_upstream_conn")


def convert(
    draft: Draft, export: HarborExport, targets: Mapping[str, str], provider: str, merged: Container[str] = ()
) -> dict[str, str]:
    """Convert the projects in `targets`, which has their names in Meridian, and return those that were converted.

    `provider` is Meridian's name for the identity provider that Harbor uses, or "". The projects in `merged` join
    one that Meridian already has.
    """
    draft.omissions += export.unread
    converted = {}
    for project in export.projects:
        target = targets.get(project.name)
        if target and _convert_project(draft, project, target, is_merged=project.name in merged):
            converted[project.name] = target
    AccountConverter(draft, export, converted, provider).convert()

    for rule in export.replication_rules:
        draft.omit("", f"replication rule {rule.name}", "use a ReplicationRule, a Mirror or an Upstream")
    _omit_all(draft, "", "labels", export.labels)
    reason = "logins, scanners, schedules, the CVE allowlist, scan results, pull times and the audit log are not copied"
    draft.omit("", "system configuration and history", reason)

    for name, target in converted.items():
        for resource in draft.outdated(target):
            draft.omit(name, resource, "it is from an earlier import and no longer follows from Harbor. Delete it")
    return converted


def name_in_harbor(draft: Draft, target: str) -> str:
    """Return the name of Harbor's project from which an earlier import has created the project `target`."""
    description: str = draft.imported_spec("Project", target).get("description", "")
    return description.removeprefix(_RENAMED) if description.startswith(_RENAMED) else target


def _convert_project(draft: Draft, export: ProjectExport, target: str, *, is_merged: bool) -> bool:
    """Add a project and its resources, other than accounts. Return False if Meridian cannot have the project."""
    harbor_id = export.project.project_id
    if is_merged:
        draft.merge_into(target, harbor_id)

    try:
        if not is_merged:
            description = "" if target == export.name else _RENAMED + export.name
            spec = {"public": export.project.is_set("public"), "description": description}
            paths = sorted(repository.name.partition("/")[2] for repository in export.repositories or ())
            repositories = tuple(f"{target}/{path}" for path in paths)
            draft.add("Project", target, spec, harbor_id=harbor_id, expected_repositories=repositories)
        elif draft.is_taken("Project", target):
            draft.require_unchanged("Project", target)
        else:
            # With this owner, a later import does not take the project for its own.
            draft.add("Project", target, {}, owner=MANUAL_OWNER, harbor_id=harbor_id)
        add_admission_policies(draft, export.project, target)
    except Unconvertible as error:
        draft.omit(export.name, "project", f"{error}. Choose another name with --map-project")
        return False
    if is_merged:
        draft.omit(export.name, "project", f"it joins Meridian's {target}, whose members and rules also apply to it")
    if is_merged and export.project.is_set("public"):
        draft.omit(export.name, "public access", f"it would also apply to Meridian's own images in {target}")

    TagRuleConverter(draft, export, target).convert(is_merged=is_merged)
    for setting, add in (("quota", _add_quota), ("proxy cache", _add_upstream)):
        try:
            add(draft, export, target, is_merged=is_merged)
        except (Unconvertible, InexactPattern) as error:
            draft.omit(export.name, setting, error)

    for webhook in export.webhooks:
        for receiver in sorted(webhook.targets, key=attrgetter("address", "type", "auth_header")):
            try:
                _add_webhook(draft, export, target, webhook, receiver)
            except Unconvertible as error:
                draft.omit(export.name, f"webhook {webhook.name}", error)

    _omit_the_rest(draft, export)
    return True


def _add_quota(draft: Draft, export: ProjectExport, target: str, *, is_merged: bool) -> None:
    limit_bytes = export.quota.hard.get("storage", -1) if export.quota else -1
    if limit_bytes == -1:
        return
    if is_merged:
        raise Unconvertible(f"it would also count Meridian's own images in {target}")
    draft.add(QUOTA_KIND, target, {"max_bytes": limit_bytes})


def _add_upstream(draft: Draft, export: ProjectExport, target: str, *, is_merged: bool) -> None:
    if not export.is_cache:
        return
    draft.omit(export.name, "cached images", "they are not copied, because an Upstream fetches them again")
    if is_merged:
        raise Unconvertible(f"it would also take over the names of Meridian's own repositories in {target}")
    endpoint = export.endpoint
    if endpoint is None:
        raise Unconvertible("its registry is unknown")
    if any(other.kind == "Upstream" and other.spec.get("prefix") == target for other in draft.foreign):
        raise Unconvertible(f"Meridian already has an Upstream with the prefix {target}")

    url = DOCKER_HUB_URL if endpoint.type == "docker-hub" else endpoint.url.rstrip("/")
    spec: dict[str, object] = {"url": url, "prefix": target, "ca_certificate": endpoint.ca_certificate}
    spec["tag_ttl"] = "0s"  # Harbor asks the other registry on every pull.

    metadata = export.project.metadata
    if pattern := metadata.get("proxy_cache_filter_pattern"):
        is_glob = metadata.get("proxy_cache_filter_kind", "") in ("", "doublestar")
        spec["repositories"] = repository_globs(pattern) if is_glob else ()
        if not spec["repositories"]:  # An empty list would allow every repository.
            raise InexactPattern(pattern)

    name = draft.add("Upstream", f"harbor-{target}", spec)
    if endpoint.credential and endpoint.credential.access_key:
        reason = f"Harbor does not export the password of {endpoint.credential.access_key}. Add both to {name}"
        draft.omit(export.name, "proxy cache", reason)
    if endpoint.insecure:
        draft.omit(export.name, "proxy cache", "Meridian always verifies certificates, so it may need ca_certificate")


def _add_webhook(
    draft: Draft, export: ProjectExport, target: str, webhook: HarborWebhook, receiver: WebhookTarget
) -> None:
    if not webhook.enabled:
        raise Unconvertible("it is disabled")
    is_cloud_events = receiver.type == "http" and receiver.payload_format not in ("", "Default")
    if is_cloud_events or receiver.type not in _FORMATS:
        raise Unconvertible(f"Meridian does not send Harbor's format {receiver.payload_format or receiver.type}")

    known = _EVENTS[receiver.type]
    events = [known[name] for name in webhook.event_types if name in known]
    unknown = ", ".join(name for name in webhook.event_types if name not in known)
    if not events:  # An empty list would select every event.
        raise Unconvertible(f"Meridian has none of its events ({unknown})")

    # The path and the query often have a token, which Harbor shows only to those who manage the project.
    origin, path = _ORIGIN_AND_PATH.findall(receiver.address)[0]
    spec = {"url": origin, "secret_path": path, "format": _FORMATS[receiver.type], "events": events}
    host = origin.partition("://")[2]
    name = webhook.name if len(webhook.targets) == 1 else f"{webhook.name} {host}"  # Receivers have no ids.
    draft.add("Webhook", name, spec | {"authorization": receiver.auth_header}, target)
    setting = f"webhook {webhook.name}"
    if unknown:
        draft.omit(export.name, setting, f"Meridian does not send the events {unknown}")
    if receiver.skip_cert_verify and receiver.address.startswith("https:"):
        draft.omit(export.name, setting, "Meridian always verifies certificates, so it may need ca_certificate")


def _omit_the_rest(draft: Draft, export: ProjectExport) -> None:
    project = export.project
    for key, reason in _SWITCHES.items():
        if project.is_set(key):
            draft.omit(export.name, key, reason)
    for key in _CACHE_LIMITS:
        if project.metadata.get(key, "") not in ("", "0", "-1"):
            draft.omit(export.name, key, "an Upstream has no such limit")
    if project.cve_allowlist.items:
        draft.omit(export.name, "CVE allowlist", "add a VulnerabilityException for each entry that you still need")

    described = ", ".join(repository.name for repository in export.repositories or () if repository.description)
    if described:
        advice = f"set them with `meridian repo update --readme` ({described})"
        draft.omit(export.name, "descriptions of repositories", advice)
    _omit_all(draft, export.name, "labels", export.labels)
    _omit_all(draft, export.name, "preheat policies", export.preheat_policies)


def _omit_all(draft: Draft, project: str, setting: str, objects: list[NamedObject]) -> None:
    if objects:
        draft.omit(project, setting, f"Meridian has none ({', '.join(found.name for found in objects)})")
