"""An imitation of Harbor: its API v2.0, its token service and its registry, on loopback.

It keeps pull times, refuses manifests under content trust and `prevent_vul`, and stores DNs in lower case, as Harbor
2.15 does. `tests.support.harbor.company` fills it with the responses that a real Harbor gave.

If $MERIDIAN_TEST_HARBOR_API names a copy of Harbor's `api/v2.0/swagger.yaml`, every API request and response is checked
against it.
"""

from __future__ import annotations

import asyncio
import base64
import os
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlencode

import jsonschema
import yaml
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.system import clock
from node.features.external.client.client import RemoteManifest
from node.features.external.client.push import referrers_tag
from node.telemetry.logs import timestamp
from tests.support.distribution.memory import MemorySource

Json = dict[str, Any]

USERNAME = "admin"
PASSWORD = "Harbor12345"
API = "/api/v2.0"
NEVER = "0001-01-01T00:00:00.000Z"
REPLICATION_AGENT = "harbor-registry-client"

SIGNATURE = "signature.cosign"
SBOM = "subject.accessory"
UNSIGNED = "The image is not signed by cosign."
UNSCANNED = "current image without vulnerability scanning cannot be pulled due to configured policy"

_BASIC = "Basic " + base64.b64encode(f"{USERNAME}:{PASSWORD}".encode()).decode()
_ids = count(2)


def rule(template: str, amount: int | None = None, tags: str = "**", repositories: str = "**", **options: Any) -> Json:
    """Return a retention rule, or an immutability rule. A pattern that starts with `!` excludes.

    The rule selects untagged artifacts unless `extras` says otherwise, as one from Harbor's console does.
    """
    is_immutable = template == "immutable_template"
    tag_selector = {"kind": "doublestar", "decoration": "excludes" if tags[:1] == "!" else "matches"}
    tag_selector |= {"pattern": tags.removeprefix("!"), "extras": options.pop("extras", '{"untagged":true}')}
    scope = {"kind": "doublestar", "decoration": "repoExcludes" if repositories[:1] == "!" else "repoMatches"}
    return {
        "id": next(_ids),
        "action": "immutable" if is_immutable else "retain",
        "template": template,
        "params": {} if amount is None else {template: amount},
        "tag_selectors": [tag_selector],
        "scope_selectors": {"repository": [scope | {"pattern": repositories.removeprefix("!")}]},
        **options,
    }


_entity_ids = defaultdict[tuple[str, str], int](lambda: next(_ids))


def member(name: str, role_id: int, entity_type: str = "u", **fields: Any) -> Json:
    entity = {"entity_name": name, "entity_type": entity_type, "entity_id": _entity_ids[entity_type, name]}
    return {"id": next(_ids), "role_id": role_id, **entity, **fields}


def ldap_group(number: int, name: str, dn: str) -> Json:
    return {"id": number, "group_type": 1, "group_name": name, "ldap_group_dn": dn.lower()}


def robot(name: str, permissions: dict[str, list[str]], **fields: Any) -> Json:
    """Return a robot. `permissions` has entries such as "repository:pull" or "repository:pull:deny" by namespace."""
    listed = [
        {
            "kind": "system" if namespace == "/" else "project",
            "namespace": namespace,
            "access": [dict(zip(("resource", "action", "effect"), name.split(":"), strict=False)) for name in names],
        }
        for namespace, names in permissions.items()
    ]
    level = "project" if "+" in name else "system"
    defaults = {"id": next(_ids), "level": level, "disable": False, "editable": True, "expires_at": -1, "duration": -1}
    return defaults | {"name": name, "permissions": listed, **fields}


def webhook(name: str, events: list[str], *, enabled: bool = True, **target: Any) -> Json:
    target = {"type": "http", "address": "https://ci.example.com/hook", "payload_format": "Default", **target}
    return {"id": next(_ids), "name": name, "enabled": enabled, "event_types": events, "targets": [target]}


@dataclass
class FakeProject:
    name: str
    metadata: dict[str, str] = field(default_factory=lambda: {"public": "false"})
    members: list[Json] = field(default_factory=list)
    robots: list[Json] = field(default_factory=list)
    retention: list[Json] = field(default_factory=list)
    immutability: list[Json] = field(default_factory=list)
    webhooks: list[Json] = field(default_factory=list)
    cron: str = "0 0 0 * * *"
    storage: int = -1
    registry: Json | None = None
    allowlist: Json = field(default_factory=lambda: {"items": []})
    id: int = field(default_factory=lambda: next(_ids))

    def listed(self) -> Json:
        retention = {"retention_id": str(self.id)} if self.retention else {}
        cache = {"registry_id": self.id} if self.registry else {}
        allowlist = {"project_id": self.id, **self.allowlist}
        return {"project_id": self.id, "name": self.name, "metadata": self.metadata | retention, **cache} | {
            "cve_allowlist": allowlist
        }

    def policy(self) -> Json:
        trigger = {"kind": "Schedule", "settings": {"cron": self.cron}}
        scope = {"level": "project", "ref": self.id}
        return {"id": self.id, "algorithm": "or", "rules": self.retention, "trigger": trigger, "scope": scope}


class FakeHarbor:
    """The content of the server.

    Attributes:
        failing: The status for the API paths that match each regular expression.
        after_request: Is called with the path of each request, once its response is fixed.
        recorded: The bodies that replace the imitation's own, by the path and the query without its paging.
        unscanned: The manifests that `prevent_vul` refuses.
        is_behind_proxy: Whether a proxy replaces the User-Agent, so that every read counts as a pull.
        flush_seconds: The delay after which a pull shows in the pull times.
    """

    def __init__(self) -> None:
        self.url = ""
        self.images = MemorySource()
        self.projects: list[FakeProject] = []
        self.artifacts = defaultdict[str, dict[Digest, Json]](dict)
        self.robots: list[Json] = []
        self.groups: list[Json] = []
        self.replication: list[Json] = []
        self.auth_mode = "db_auth"
        self.configuration: Json = {"oidc_auto_onboard": False, "oidc_admin_group": "", "ldap_group_admin_dn": ""}
        self.allowlist: Json = {"items": []}
        self.recorded: dict[str, Any] = {}
        self.unscanned = set[Digest]()
        self.is_behind_proxy = False
        self.flush_seconds = 0.0
        self.failing: dict[str, int] = {}
        self.after_request: Callable[[str], object] = lambda _: None
        self.requests: list[str] = []
        self.violations: list[str] = []
        self._push_times = set[int]()
        self._accessories = defaultdict[Digest, list[Json]](list)

    def project(self, name: str, **fields: Any) -> FakeProject:
        self.projects.append(FakeProject(name, **fields))
        return self.projects[-1]

    def push(self, repository: str, *tags: str, days: float = 1, image: RemoteManifest | None = None) -> RemoteManifest:
        """Push an image, by default a new one, with the given age."""
        image = image or self.images.image("", annotations={"number": str(next(_ids))})
        pushed_ms = next(ms for ms in count(clock.wall_ms() - int(days * 86_400_000)) if ms not in self._push_times)
        self._push_times.add(pushed_ms)  # No real pushes are as fast as those of a test.
        pushed = timestamp(pushed_ms)
        times = {"push_time": pushed, "pull_time": NEVER}
        new = {"id": next(_ids), "type": "IMAGE", "digest": str(image.digest), "tags": None, "accessories": None}
        artifact = self.artifacts[repository].setdefault(image.digest, new | times)
        for tag in tags:
            self._untag(repository, tag)
            artifact["tags"] = [*(artifact["tags"] or ()), {"id": next(_ids), "name": tag, "immutable": False, **times}]
            self.images.tagged[RepositoryName(repository)][Tag(tag)] = image.digest
        return image

    def _untag(self, repository: str, name: str) -> None:
        for artifact in self.artifacts[repository].values():
            artifact["tags"] = [tag for tag in artifact["tags"] or () if tag["name"] != name] or None

    def delete(self, repository: str, reference: str) -> None:
        """Delete the artifact that has a tag or a digest."""
        manifest = self.manifest(repository, reference)
        assert manifest
        for tag in self.artifacts[repository].pop(manifest.digest)["tags"] or ():
            del self.images.tagged[RepositoryName(repository)][Tag(tag["name"])]
        del self.images.manifests[manifest.digest]

    def attach(
        self, repository: str, subject: RemoteManifest, accessory: RemoteManifest, kind: str = SIGNATURE
    ) -> RemoteManifest:
        listed = {"id": next(_ids), "digest": str(accessory.digest), "type": kind}
        self._accessories[subject.digest].append(listed)
        if artifact := self.artifacts[repository].get(subject.digest):
            artifact["accessories"] = self._accessories[subject.digest]
        return accessory

    def sign(self, repository: str, subject: RemoteManifest) -> RemoteManifest:
        """Attach a signature under cosign's tag, which Harbor's API does not list."""
        name = f"{repository}:{referrers_tag(subject.digest)}.sig"
        return self.attach(repository, subject, self.images.image(name, b"signature %d" % next(_ids)))

    def pull(self, repository: str, reference: str, days: float = 0) -> None:
        """Record a client's pull of this age."""
        manifest = self.manifest(repository, reference)
        assert manifest
        self._record_pull(repository, reference, manifest.digest, days)

    def pull_times(self) -> dict[str, str]:
        """Return the pull times that are set, by REPOSITORY@DIGEST for artifacts and by REPOSITORY:TAG for tags."""
        times = {}
        for repository, artifacts in self.artifacts.items():
            for digest, artifact in artifacts.items():
                times[f"{repository}@{digest}"] = artifact["pull_time"]
                for tag in artifact["tags"] or ():
                    times[f"{repository}:{tag['name']}"] = tag["pull_time"]
        return {name: time for name, time in times.items() if time != NEVER}

    async def handle(self, request: web.BaseRequest) -> web.Response:
        path = request.raw_path.partition("?")[0]
        self.requests.append(request.raw_path)
        is_logged_in = request.headers.get("Authorization") == _BASIC
        if path == "/service/token":
            return web.json_response({"token": "issued"}) if is_logged_in else _error(401)
        if not path.startswith(API):
            served = await self._registry(request, path)
            self.after_request(path)
            return served

        path = unquote(path.removeprefix(API))  # Harbor's router sees the decoded path.
        response, body = self._api_response(request, path, is_logged_in=is_logged_in)
        if not self.recorded:  # Harbor's real responses have fields that its description lacks.
            self.violations += _violations(path, set(request.query), response.status, body)
        self.after_request(path)
        return response

    def _api_response(self, request: web.BaseRequest, path: str, *, is_logged_in: bool) -> tuple[web.Response, Any]:
        status = next((status for pattern, status in self.failing.items() if re.fullmatch(pattern, path)), 0)
        page = int(request.query.get("page", 1))
        size = int(request.query.get("page_size", 10))
        query = {name: value for name, value in request.query.items() if name not in ("page", "page_size")}
        key = recorded_key(path, query)
        body = self.recorded[key] if key in self.recorded else self._api(path, query)
        if not is_logged_in and path == "/projects":
            body = [project for project in body if project["metadata"]["public"] == "true"]
        elif not is_logged_in and path != "/systeminfo":
            status = 401
        elif size > 100:
            status = 422
        if status or body is None:
            return _error(status or 404), _errors(status or 404)
        if not isinstance(body, list):
            return web.json_response(body), body

        items = body[(page - 1) * size : page * size]
        headers = {"X-Total-Count": str(len(body))}
        if page * size < len(body):
            headers["Link"] = f'<{request.rel_url.update_query(page=page + 1)}>; rel="next"'
        return web.json_response(items, headers=headers), items

    def _api(self, path: str, query: dict[str, str]) -> Any:
        by_id = {str(project.id): project for project in self.projects}
        match path.split("/")[1:]:
            case ["projects", name, "repositories"]:
                names = [repository for repository in self.artifacts if repository.startswith(f"{name}/")]
                return [{"id": number, "name": repository} for number, repository in enumerate(names, 1)]
            case ["projects", name, "repositories", repository, "artifacts"]:
                hidden = {} if query.get("with_accessory") == "true" else {"accessories": None}
                return [
                    artifact | hidden for artifact in self.artifacts.get(f"{name}/{unquote(repository)}", {}).values()
                ]
            case ["projects", name, "repositories", repository, "artifacts", reference]:
                return self._artifact(f"{name}/{unquote(repository)}", reference)
            case ["projects", _, "preheat", "policies"] | ["labels"]:
                return []
            case ["projects", number, *rest] if number in by_id:
                project = by_id[number]
                summary = {"quota": {"hard": {"storage": project.storage}, "used": {"storage": 0}}}
                return {
                    "members": project.members,
                    "immutabletagrules": project.immutability,
                    "webhook/policies": project.webhooks,
                    "summary": summary
                    | ({"registry": project.registry | {"credential": None}} if project.registry else {}),
                }.get("/".join(rest))
            case ["retentions", number]:
                return by_id[number].policy()
            case ["registries", number]:
                return by_id[number].registry
            case ["quotas"]:
                return [{"id": 1, "hard": {"storage": by_id[query["reference_id"]].storage}, "used": {"storage": 0}}]
            case ["robots"] if "q" in query:
                return by_id[query["q"].removeprefix("Level=project,ProjectID=")].robots
        return {
            "/projects": [project.listed() for project in self.projects],
            "/robots": self.robots,
            "/users": [],
            "/usergroups": self.groups,
            "/replication/policies": self.replication,
            "/systeminfo": {"auth_mode": self.auth_mode, "harbor_version": "v2.15.2"},
            "/configurations": {name: {"value": value} for name, value in self.configuration.items()},
            "/system/CVEAllowlist": self.allowlist,
        }.get(path)

    def _artifact(self, repository: str, reference: str) -> Json | None:
        """Return any artifact, including the accessories and the children of indexes, which the lists leave out."""
        manifest = self.manifest(repository, reference)
        if manifest is None:
            return None
        return self.artifacts[repository].get(manifest.digest, {"digest": str(manifest.digest)})

    def manifest(self, repository: str, reference: str) -> RemoteManifest | None:
        if repository not in self.artifacts:
            return None
        tags = self.images.tagged[RepositoryName(repository)]
        digest = Digest.parse(reference) if ":" in reference else tags.get(Tag(reference))
        return self.images.manifests.get(digest) if digest else None

    def _record_pull(self, repository: str, reference: str, pulled: Digest, days: float = 0) -> None:
        """Set the pull time of an artifact, of the tag by which it was pulled, and of the indexes that contain it.

        See `syncFlushPullTime` in Harbor's src/controller/event/handler/internal/artifact.go.
        """
        now = timestamp(clock.wall_ms() - int(days * 86_400_000))
        for digest, artifact in self.artifacts[repository].items():
            manifest = self.images.manifests.get(digest)
            is_parent = manifest is not None and pulled in manifest.parsed.facts.manifests
            if digest == pulled or is_parent:
                artifact["pull_time"] = now
            for tag in artifact["tags"] or ():
                if digest == pulled and tag["name"] == reference:
                    tag["pull_time"] = now

    def _refusal(self, repository: str, manifest: RemoteManifest) -> str:
        """Return the message of a policy that refuses a manifest, or "". See Harbor's src/server/middleware."""
        metadata = next(project.metadata for project in self.projects if repository.startswith(f"{project.name}/"))
        signatures = {
            subject: [accessory["digest"] for accessory in accessories if accessory["type"] == SIGNATURE]
            for subject, accessories in self._accessories.items()
        }
        if any(str(manifest.digest) in digests for digests in signatures.values()):
            return ""
        if metadata.get("enable_content_trust_cosign") == "true" and not signatures.get(manifest.digest):
            return UNSIGNED
        return UNSCANNED if metadata.get("prevent_vul") == "true" and manifest.digest in self.unscanned else ""

    async def _registry(self, request: web.BaseRequest, path: str) -> web.Response:
        """Serve pulls as a release without the referrers API does. The catalog is closed."""
        if request.headers.get("Authorization") != "Bearer issued" or path == "/v2/_catalog":
            challenge = f'Bearer realm="{self.url}/service/token",service="harbor-registry"'
            return web.json_response(_errors(401), status=401, headers={"WWW-Authenticate": challenge})
        if path == "/v2/":
            return web.json_response({})

        match = re.fullmatch("/v2/(.+)/(tags|manifests|blobs)/([^/]+)", path)
        if not match or match[1] not in self.artifacts:
            return _error(404)
        repository = RepositoryName(match[1])
        if match[2] == "tags":
            names = sorted(tag.value for tag in self.images.tagged[repository])
            later = [name for name in names if name > request.query.get("last", "")]
            return web.json_response({"name": match[1], "tags": later})
        if match[2] == "blobs":
            return web.Response(body=self.images.blobs[Digest.parse(match[3])])

        manifest = self.manifest(match[1], match[3])
        if manifest is None:
            return _error(404)
        if refusal := self._refusal(match[1], manifest):
            return web.json_response({"errors": [{"code": "PROJECTPOLICYVIOLATION", "message": refusal}]}, status=412)

        # This is the condition of `getManifest` in Harbor's src/server/registry/manifest.go.
        is_replication = request.headers.get("User-Agent") == REPLICATION_AGENT and not self.is_behind_proxy
        if request.method != "HEAD" and not is_replication:
            record = partial(self._record_pull, match[1], match[3], manifest.digest)
            if self.flush_seconds:
                asyncio.get_running_loop().call_later(self.flush_seconds, record)
            else:
                record()
        headers = {"Content-Type": manifest.media_type, "Docker-Content-Digest": str(manifest.digest)}
        return web.Response(body=manifest.content, headers=headers)


@asynccontextmanager
async def fake_harbor() -> AsyncIterator[FakeHarbor]:
    harbor = FakeHarbor()
    async with RawTestServer(harbor.handle) as server:
        harbor.url = str(server.make_url("")).rstrip("/")
        yield harbor
    assert not harbor.violations


def recorded_key(path: str, query: dict[str, str]) -> str:
    return f"{path}?{urlencode(sorted(query.items()))}"


def _errors(status: int) -> Json:
    code = {401: "UNAUTHORIZED", 403: "FORBIDDEN", 404: "NOT_FOUND"}.get(status, "UNKNOWN")
    return {"errors": [{"code": code, "message": code.lower()}]}


def _error(status: int) -> web.Response:
    return web.json_response(_errors(status), status=status)


_DESCRIPTION_FILE = os.environ.get("MERIDIAN_TEST_HARBOR_API")  # The fixture `terminal` clears such variables.


@cache
def _description(file: str) -> Json:
    """Load the description, and make it refuse unknown fields, which it would otherwise allow."""
    description: Json = yaml.load(Path(file).read_bytes(), yaml.CSafeLoader)
    for definition in description["definitions"].values():
        if "properties" in definition:
            definition["additionalProperties"] = False
    # The description declares objects here, but Harbor's templates and its console send numbers and strings.
    description["definitions"]["RetentionRule"]["properties"]["params"] = {"type": "object"}
    return description


def _violations(path: str, parameters: set[str], status: int, body: Any) -> list[str]:
    if not _DESCRIPTION_FILE:
        return []
    description = _description(_DESCRIPTION_FILE)
    templates = [name for name in description["paths"] if re.fullmatch(re.sub("{[^}]+}", "[^/]+", name), path)]
    if not templates:
        return [f"{path} is not in the description"]

    operation = description["paths"][min(templates, key=lambda name: name.count("{"))]["get"]
    shared = description["parameters"]
    declared = [
        shared.get(entry.get("$ref", "").rpartition("/")[2], entry) for entry in operation.get("parameters", ())
    ]
    found = [f"{path} has no parameter {name}" for name in parameters - {entry["name"] for entry in declared}]

    schema = operation["responses"]["200"]["schema"] if status == 200 else {"$ref": "#/definitions/Errors"}
    validator = jsonschema.Draft4Validator(schema | {"definitions": description["definitions"]})
    # Swagger 2 has no null, but Harbor's generated code sends it for an empty list or a missing object.
    return found + [f"{path}: {error.message}" for error in validator.iter_errors(body) if error.instance is not None]
