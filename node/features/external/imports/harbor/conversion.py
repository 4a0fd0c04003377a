"""The conversion of all of Harbor's settings into resources. Everything here is a pure function."""

from __future__ import annotations

import re
from collections.abc import Mapping
from operator import attrgetter

from consensus.model.projects import PROJECT_KIND, can_match_project
from consensus.model.rules import QUOTA_KIND, RETENTION_KIND, TAG_RULE_KIND
from consensus.state.read.events import EventType
from node.features.external.imports.harbor.accounts import AccountConverter
from node.features.external.imports.harbor.admission import add_admission_policies
from node.features.external.imports.harbor.draft import Draft, Unconvertible, WasDeleted
from node.features.external.imports.harbor.model import HarborWebhook, NamedObject, WebhookTarget
from node.features.external.imports.harbor.patterns import InexactPattern, repository_globs
from node.features.external.imports.harbor.settings import HarborExport, ProjectExport
from node.features.external.imports.harbor.tag_rules import TagRuleConverter
from node.resources.kinds import ORIGIN_FIELD

# The kinds that `convert_projects` and `convert_rules` give to a project.
PROJECT_KINDS = ("Robot", "RoleBinding", "AdmissionPolicy", "VulnerabilityException", "Upstream")
RULE_KINDS = (RETENTION_KIND, TAG_RULE_KIND, QUOTA_KIND, "Webhook")

DOCKER_HUB_URL = "https://registry-1.docker.io"  # Harbor stores the address of Docker Hub's website.

_IMAGE_EVENTS = {"PUSH_ARTIFACT": EventType.TAG_SET, "DELETE_ARTIFACT": EventType.MANIFEST_DELETED}
_SCAN_EVENTS = {"SCANNING_COMPLETED": EventType.SCAN_COMPLETED, "SCANNING_FAILED": EventType.SCAN_FAILED}
_EVENTS = {"http": _IMAGE_EVENTS, "slack": _IMAGE_EVENTS | _SCAN_EVENTS}  # By the type of the receiver.
_FORMATS = {"http": "harbor", "slack": "slack"}
_ORIGIN_AND_PATH = re.compile(r"(https?://[^/?#]*|)([^#]*)")
_SWITCHES = {
    "auto_scan": "set up scanning in Meridian",
    "auto_sbom_generation": "set up scanning in Meridian",
}
_VERIFIES_CERTIFICATES = "Meridian always verifies certificates, so it may need ca_certificate"
_CACHE_LIMITS = ("proxy_speed_kb", "max_upstream_conn")


def convert_projects(draft: Draft, export: HarborExport, targets: Mapping[str, str], provider: str) -> dict[str, str]:
    """Add the projects in `targets`, which has their names in Meridian, with their access and admission policies.

    `provider` is Meridian's name for the identity provider that Harbor uses, or "". The result has the reason for each
    project that Meridian cannot have.
    """
    converted = {}
    refused = {}
    for project in export.projects:
        if project.name not in targets:
            continue
        try:
            _convert_project(draft, project, targets[project.name])
            converted[project.name] = targets[project.name]
        except WasDeleted as error:
            draft.ask(project.name, "project", error)
        except Unconvertible as error:
            refused[project.name] = f"{error}. Choose another name with --map-project"
    AccountConverter(draft, export, converted, provider).convert()

    origins = {None, *map(draft.origin, export.project_ids.values())}
    for document in draft.imported:
        is_gone = document.kind == PROJECT_KIND and document.spec.get(ORIGIN_FIELD) not in origins
        if is_gone:
            draft.ask(document.name, "project", "Harbor no longer has it, but its images and members stay in Meridian")

    for rule in export.replication_rules:
        draft.ask("", f"replication rule {rule.name}", "use a ReplicationRule, a Mirror or an Upstream")
    _note_all(draft, "", "labels", export.labels)
    draft.note("", "system configuration", "logins, scanners, schedules, scan results and the audit log are not copied")
    return refused


def convert_rules(draft: Draft, export: HarborExport, targets: Mapping[str, str]) -> None:
    """Add the retention policies, tag rules, quotas and webhooks of the projects in `targets`."""
    for project in export.projects:
        if project.name not in targets:
            continue
        target = targets[project.name]
        TagRuleConverter(draft, project, target).convert()
        try:
            _add_quota(draft, project, target)
        except Unconvertible as error:
            draft.ask(project.name, "quota", error)

        for webhook in project.webhooks:
            _convert_webhook(draft, project, target, webhook)


def list_existing_rules(draft: Draft, targets: Mapping[str, str]) -> None:
    """Ask about Meridian's own role bindings and retention policies that apply to the projects in `targets`."""
    for document in draft.foreign:
        if document.kind == "RoleBinding" and document.spec.get("effect") != "deny":
            setting = "access"
            effect = f"also gives the role {document.spec['role']} to {', '.join(document.spec['subjects'][:5])}"
        elif document.kind == RETENTION_KIND:
            setting = "retention"
            effect = "can also remove the images"
        else:
            continue
        if document.project or document.spec.get("role") == "admin":  # Whoever wrote these knows their effect.
            continue

        patterns = document.spec["repositories"]
        reached = [name for name in targets if any(can_match_project(glob, targets[name]) for glob in patterns)]
        text = f"Meridian's {document.kind} {document.qualified_name} {effect}"
        if len(reached) == len(targets) > 1:
            draft.ask("", f"{setting} in all projects", text)
            continue
        for project in reached:
            draft.ask(project, setting, text)


def _convert_project(draft: Draft, export: ProjectExport, target: str) -> None:
    """Add a project and its resources, other than accounts. Raises Unconvertible if Meridian cannot have it."""
    is_public = export.project.is_set("public")
    stored = draft.stored(PROJECT_KIND, target)
    if stored and is_public and not stored.spec.get("public"):
        is_public = False
        text = f"it is private in Meridian, and stays so. To open it, run `meridian project update {target} --public`"
        draft.ask(export.name, "public access", text)

    spec = (stored.spec if stored else {}) | {"public": is_public}
    draft.add(PROJECT_KIND, target, spec, harbor_id=export.project.project_id)
    add_admission_policies(draft, export, target)
    try:
        _add_upstream(draft, export, target)
    except (Unconvertible, InexactPattern) as error:
        draft.ask(export.name, "proxy cache", error)
    _note_the_rest(draft, export)


def _add_quota(draft: Draft, export: ProjectExport, target: str) -> None:
    if export.limit_bytes is None:
        return
    if draft.is_taken(QUOTA_KIND, target):
        raise Unconvertible(f"Meridian already has a Quota for {target}, which stays")
    draft.add(QUOTA_KIND, target, {"max_bytes": export.limit_bytes})


def _add_upstream(draft: Draft, export: ProjectExport, target: str) -> None:
    if not export.is_cache:
        return
    draft.note(export.name, "cached images", "they are not copied, because an Upstream fetches them again")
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

    stored = draft.stored("Upstream", f"harbor-{target}")
    name = draft.add("Upstream", f"harbor-{target}", spec)
    has_login = stored is not None and "username" in stored.spec
    if endpoint.credential and endpoint.credential.access_key and not has_login:
        text = (
            f"Harbor does not export the password of {endpoint.credential.access_key}. Add both to the Upstream {name}"
        )
        draft.ask(export.name, "proxy cache", text)
    if endpoint.insecure:
        draft.note(export.name, "proxy cache", _VERIFIES_CERTIFICATES)


def _convert_webhook(draft: Draft, export: ProjectExport, target: str, webhook: HarborWebhook) -> None:
    setting = f"webhook {webhook.name}"
    if not webhook.enabled:
        draft.note(export.name, setting, "it is disabled")
        return
    for receiver in sorted(webhook.targets, key=attrgetter("address", "type", "auth_header")):
        try:
            _add_webhook(draft, export, target, webhook, receiver)
        except Unconvertible as error:
            draft.ask(export.name, setting, error)


def _add_webhook(
    draft: Draft, export: ProjectExport, target: str, webhook: HarborWebhook, receiver: WebhookTarget
) -> None:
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
        draft.note(export.name, setting, f"Meridian does not send the events {unknown}")
    if receiver.skip_cert_verify and receiver.address.startswith("https:"):
        draft.note(export.name, setting, _VERIFIES_CERTIFICATES)


def _note_the_rest(draft: Draft, export: ProjectExport) -> None:
    project = export.project
    for key, reason in _SWITCHES.items():
        if project.is_set(key):
            draft.note(export.name, key, reason)
    for key in _CACHE_LIMITS:
        if project.metadata.get(key, "") not in ("", "0", "-1"):
            draft.note(export.name, key, "an Upstream has no such limit")

    described = ", ".join(repository.name for repository in export.repositories or () if repository.description)
    if described:
        advice = f"set them with `meridian repo update --readme` ({described})"
        draft.note(export.name, "descriptions of repositories", advice)
    _note_all(draft, export.name, "labels", export.labels)
    _note_all(draft, export.name, "preheat policies", export.preheat_policies)


def _note_all(draft: Draft, project: str, setting: str, objects: list[NamedObject]) -> None:
    if objects:
        draft.note(project, setting, f"Meridian has none ({', '.join(found.name for found in objects)})")
