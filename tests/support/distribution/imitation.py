"""A registry in memory that behaves like one of the profiles in `tests.support.distribution.profiles`."""

from __future__ import annotations

import json
import re
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qs, urlsplit

from chaos.harness.images import build_index, descriptor_of, digest_of
from consensus.system import entropy
from tests.support.distribution.profiles import Profile
from tests.support.distribution.servers import BASIC, QuietHandler, serving
from tests.support.security.images import INDEX, Pushable

_ROUTE = re.compile(r"/v2/(?P<name>.+?)/(?:blobs/(?=uploads))?(?P<kind>uploads|manifests|blobs|tags|referrers)/(.*)")
_OTHER_TOKEN = "anonymous"


@dataclass
class Repository:
    blobs: dict[str, bytes] = field(default_factory=dict)
    manifests: dict[str, Pushable] = field(default_factory=dict)
    tags: dict[str, str] = field(default_factory=dict)

    def referrers(self, subject: str) -> bytes:
        """Return the index of a manifest's referrers."""
        subjects = {item: json.loads(item.manifest).get("subject", {}) for item in list(self.manifests.values())}
        return build_index([item.descriptor for item in subjects if subjects[item].get("digest") == subject])


@dataclass
class Imitation:
    """A registry that grants everything to the user of `servers`, except in the repositories of `forbidden`.

    `other_url` is the second origin, to which it redirects, and `leaked` has the credentials that arrived there.
    """

    profile: Profile
    address: str = ""
    other_url: str = ""
    repositories: defaultdict[str, Repository] = field(default_factory=lambda: defaultdict(Repository))
    forbidden: set[str] = field(default_factory=set)
    requests: list[tuple[str, str, int]] = field(default_factory=list)
    leaked: list[str] = field(default_factory=list)
    tokens: dict[str, set[str]] = field(default_factory=dict)
    uploads: dict[str, bytes] = field(default_factory=dict)
    stopped: threading.Event = field(default_factory=threading.Event)

    @property
    def url(self) -> str:
        return f"http://{self.address}{self.profile.base_path}"

    def add(self, name: str, item: Pushable, tag: str = "") -> None:
        """Store an image, and list it under the tag of the referrers if the profile lacks their API."""
        repository = self.repositories[name]
        for child in item.children:
            self.add(name, child)
        repository.blobs |= {digest_of(blob): blob for blob in item.blobs}
        repository.manifests[item.digest] = item
        if tag or item.tag:
            repository.tags[tag or item.tag] = item.digest

        subject = json.loads(item.manifest).get("subject", {}).get("digest")
        if subject and not self.profile.has_referrers and not self.profile.reads_tag_as_digest:
            self.add(name, Pushable(repository.referrers(subject), INDEX), subject.replace(":", "-"))


class _Handler(QuietHandler):
    registry: Imitation

    def handle_request(self) -> None:
        self.profile = self.registry.profile
        self.body = self.read_body()
        url = urlsplit(self.path)
        self.query = parse_qs(url.query)
        path = url.path.removeprefix(self.profile.base_path)
        if route := _ROUTE.fullmatch(path):
            self.name, kind, self.reference = route.groups()
        else:
            self.name, kind, self.reference = "", path.rpartition("/")[2] or "base", ""
        self.repository = self.registry.repositories.get(self.name) or Repository()
        self.route("mount" if "mount" in self.query else kind)

    do_GET = do_HEAD = do_PUT = do_POST = do_PATCH = do_DELETE = handle_request  # noqa: N815

    def route(self, kind: str) -> None:
        if kind in ("token", "moved"):
            self.issue_token(kind)
        elif not self.is_authorized(kind):
            self.challenge(kind, 401 if kind in ("base", "_catalog") else self.profile.unauthorized)
        elif self.refusal(kind) == 303:
            self.respond(303, Location=f"{self.registry.other_url}/-/v2/packages/container/package/page")
        elif status := self.refusal(kind):
            self.respond(status, b"<html></html>", Content_Type="text/html")
        elif self.name in self.registry.forbidden:
            self.error(403, "DENIED")
        else:
            getattr(self, f"serve_{kind.lstrip('_')}", self.serve_unknown)()

    def send_response(self, code: int, message: str | None = None) -> None:
        self.registry.requests.append((self.command, self.path, code))
        super().send_response(code, message)

    def error(self, status: int, code: str, **headers: str) -> None:
        self.respond(status, json.dumps({"errors": [{"code": code, "message": code.lower()}]}).encode(), **headers)

    def scope(self, kind: str) -> str:
        if self.profile.fixed_scope and self.name:
            return self.profile.fixed_scope
        if kind == "_catalog":
            return "" if self.profile.invalid_scopes else "registry:catalog:*"
        actions = "pull" if self.command in ("GET", "HEAD") else "pull,push"
        if kind == "tags":
            actions = self.profile.tags_action
        if (self.command, kind) == ("DELETE", "manifests") and "delete" not in self.profile.invalid_scopes:
            actions = "delete"
        return f"repository:{self.name}:{actions}" if self.name else ""

    def is_authorized(self, kind: str) -> bool:
        authorization = self.headers["Authorization"] or ""
        if "bearer" not in self.profile.challenge.lower():
            return authorization == BASIC
        granted = self.registry.tokens.get(authorization.removeprefix("Bearer "))
        return granted is not None and _permissions([self.scope(kind)]) <= granted

    def refusal(self, kind: str) -> int | None:
        token = (self.headers["Authorization"] or "").removeprefix("Bearer ")
        if self.command == "HEAD" and f"repository:{self.name}:push" in self.registry.tokens.get(token, ()):
            return None
        return self.profile.refusals.get(f"{self.command} {kind}")

    def challenge(self, kind: str, status: int) -> None:
        realm = f"http://{self.registry.address}/{'moved' if self.profile.redirects_tokens else 'token'}"
        scope = f',scope="{self.scope(kind)}"' if self.scope(kind) else ""
        headers = {"WWW_Authenticate": self.profile.challenge.format(realm=realm, scope=scope)}
        self.error(status, "UNAUTHORIZED", **(headers if status == 401 else {}))

    def issue_token(self, kind: str) -> None:
        scopes = " ".join(self.query.get("scope", ())).split()
        if kind == "moved":
            self.respond(307, Location=self.path.replace("/moved", "/token"))
        elif self.headers["Authorization"] != BASIC:
            self.error(401, "UNAUTHORIZED")
        elif any(part in scope for scope in scopes for part in self.profile.invalid_scopes):
            self.error(400, "INVALID_REQUEST")
        else:
            token = entropy.new_uuid()
            self.registry.tokens[token] = _permissions(scopes)
            self.respond(200, json.dumps({self.profile.token_field: token}).encode())

    def send_content(self, content: bytes, media_type: str) -> None:
        headers = {"Content-Type": media_type}
        if self.profile.sends_digests:
            headers["Docker-Content-Digest"] = digest_of(content)
        if self.profile.sends_lengths or self.command == "HEAD":
            self.respond(200, content, **headers)
            return

        self.send_response(200)
        for name, value in (headers | {"Transfer-Encoding": "chunked"}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"%x\r\n%b\r\n0\r\n\r\n" % (len(content), content))

    def send_list(self, key: str, names: list[str]) -> None:
        (last,) = self.query.get("last", [""])
        mark = "token." if self.profile.has_opaque_pages else ""
        if last and not last.startswith(mark):
            self.error(405, "UNSUPPORTED")
            return

        rest = sorted(name for name in names if name > last.removeprefix(mark))
        count = min(int(self.query.get("n", ["1000"])[0]), self.profile.page_size)
        headers = {"Docker-Distribution-Api-Version": "registry/2.0"} if self.profile.has_opaque_pages else {}
        if len(rest) > count:
            headers["Link"] = f'<{urlsplit(self.path).path}?n={count}&last={mark}{rest[count - 1]}>; rel="next"'
        self.respond(200, json.dumps({key: rest[:count]}).encode(), **headers)

    def serve_unknown(self) -> None:
        self.respond(404)

    def serve_base(self) -> None:
        self.respond(200, b"{}")

    def serve_catalog(self) -> None:
        self.send_list("repositories", list(self.registry.repositories))

    def serve_tags(self) -> None:
        self.send_list("tags", list(self.repository.tags))

    def serve_referrers(self) -> None:
        self.respond(200, self.repository.referrers(self.reference), Content_Type=INDEX)

    def serve_manifests(self) -> None:
        digest = self.repository.tags.get(self.reference, self.reference)
        if self.profile.reads_tag_as_digest and re.fullmatch("sha256-[0-9a-f]{64}", self.reference):
            digest = self.reference.replace("-", ":")

        if self.command == "PUT":
            self.store_manifest()
        elif digest not in self.repository.manifests:
            self.error(404, "MANIFEST_UNKNOWN")
        elif self.command == "DELETE":
            del self.repository.tags[self.reference]
            self.respond(202)
        else:
            item = self.repository.manifests[digest]
            self.send_content(item.manifest, item.media_type)

    def store_manifest(self) -> None:
        item = Pushable(self.body, self.headers["Content-Type"])
        document = json.loads(self.body)
        repository = self.registry.repositories[self.name]
        references = [document["config"], *document["layers"]] if "config" in document else document["manifests"]
        if any(entry["digest"] not in repository.blobs | repository.manifests for entry in references):
            self.error(400, "MANIFEST_BLOB_UNKNOWN")
        elif self.profile.empty_config and descriptor_of(b"{}", "application/vnd.oci.empty.v1+json") in references:
            self.error(self.profile.empty_config, "MANIFEST_INVALID")
        else:
            repository.manifests[item.digest] = item
            if ":" not in self.reference:
                repository.tags[self.reference] = item.digest
            headers = {"Docker-Content-Digest": item.digest} if self.profile.sends_digests else {}
            if "subject" in document and self.profile.has_referrers:
                headers["OCI-Subject"] = document["subject"]["digest"]
            self.respond(self.profile.created, b"", **headers)

    def serve_blobs(self) -> None:
        if self.reference not in self.repository.blobs:
            self.error(404, "BLOB_UNKNOWN")
        elif self.profile.blobs_at and self.command == "GET":
            self.respond(307, Location=f"{self.registry.other_url}{self.path}")
        else:
            self.registry.stopped.wait(self.profile.first_byte_seconds)
            self.send_content(self.repository.blobs[self.reference], "application/octet-stream")

    def serve_mount(self) -> None:
        source = self.registry.repositories.get(self.query.get("from", [""])[0]) or Repository()
        (digest,) = self.query["mount"]
        if digest in source.blobs:
            self.registry.repositories[self.name].blobs[digest] = source.blobs[digest]
            self.respond(201)
        else:
            self.serve_uploads()

    def serve_uploads(self) -> None:
        uploads = self.registry.uploads
        content = uploads.pop(self.reference, b"") + self.body
        if self.command == "DELETE":
            self.respond(204)
        elif not (self.profile.creates_repositories or self.name in self.registry.repositories):
            self.error(404, "NAME_UNKNOWN")
        elif self.body and self.command not in self.profile.upload_methods:
            self.error(400, "UNSUPPORTED")
        elif self.command != "PUT":  # Each response has a new address, which the client must use.
            upload = entropy.new_uuid()
            uploads[upload] = content
            path = f"{self.profile.base_path}/v2/{self.name}/blobs/uploads/{upload}"
            forms = {"url": f"http://{self.registry.address}{path}", "storage": self.registry.other_url + path}
            forms |= {"path": path, "relative": upload}
            self.respond(202, Location=f"{forms[self.profile.location]}?state=a%3D")
        elif self.query.get("digest") != [digest_of(content)] or self.query.get("state") != ["a="]:
            self.error(400, "DIGEST_INVALID")
        else:
            self.registry.repositories[self.name].blobs[digest_of(content)] = content
            self.respond(201)


class _OtherOrigin(_Handler):
    """The storage service, or the second registry."""

    def route(self, kind: str) -> None:
        authorization = self.headers["Authorization"]
        if authorization not in (None, f"Bearer {_OTHER_TOKEN}"):
            self.registry.leaked.append(authorization)

        if kind == "token":
            self.respond(200, json.dumps({"token": _OTHER_TOKEN}).encode())
        elif kind == "page":
            self.respond(429)
        elif self.profile.blobs_at == "registry" and authorization != f"Bearer {_OTHER_TOKEN}":
            challenge = f'Bearer realm="{self.registry.other_url}/token",scope="{self.scope(kind)}"'
            self.error(401, "UNAUTHORIZED", WWW_Authenticate=challenge)
        elif kind == "uploads":
            self.serve_uploads()
        else:
            self.send_content(self.repository.blobs[self.reference], "application/octet-stream")


def _permissions(scopes: list[str]) -> set[str]:
    permissions = set()
    for scope in filter(None, scopes):
        resource, _, actions = scope.rpartition(":")
        permissions |= {f"{resource}:{action}" for action in actions.split(",")}
    return permissions


@contextmanager
def imitation(profile: Profile) -> Iterator[Imitation]:
    """Serve an empty registry on loopback."""
    registry = Imitation(profile)
    attributes: dict[str, Any] = {"registry": registry}
    with (
        serving(type("Handler", (_Handler,), attributes)) as registry.address,
        serving(type("OtherOrigin", (_OtherOrigin,), attributes), "localhost") as other_address,
    ):
        registry.other_url = f"http://{other_address}"
        try:
            yield registry
        finally:
            registry.stopped.set()
