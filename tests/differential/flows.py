"""Valid sequences of requests. Each request is a named step, which mutations can change."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from chaos.harness.images import digest_of
from consensus.model.manifest import DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST
from tests.differential.wire import Request, Response, send
from tests.support.content import noise

# `populate` fills these repositories, and no flow changes the first one. They sort first in the catalog.
REPOSITORIES = READ, WRITE, _ = "0/a", "0/b", "0/c"
TAGS = {"docker": DOCKER_MANIFEST, "oci": OCI_MANIFEST, "list": DOCKER_LIST, "V1.0": OCI_INDEX}
ACCEPT = ("Accept", ", ".join(TAGS.values()))
BINARY = ("Content-Type", "application/octet-stream")
CONFIG = b'{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":["sha256:%b"]},"history":[{}]}' % (
    b"0" * 64
)
LAYER = noise(1000)
CHUNK_BYTES = 100

Change = Callable[[Request], Request]


@dataclass(frozen=True)
class Exchange:
    """A step's request as it was sent, and the response."""

    request: Request
    response: Response


@dataclass
class Session:
    """One run of a flow against one registry. `number` makes its names and content unique."""

    address: str
    number: int
    changes: Sequence[tuple[str, Change]] = ()
    exchanges: dict[tuple[str, int], Exchange] = field(default_factory=dict)  # By step and occurrence.

    @property
    def repository(self) -> str:
        """A repository that no other case uses."""
        return f"case/n{self.number}"

    def send(self, step: str, request: Request) -> Response:
        """Apply the step's mutations to the request, send it, and return the last response."""
        for changed_step, change in self.changes:
            request = change(request) if changed_step == step else request
        response = Response(0)
        for _ in range(request.times):
            response = send(self.address, request)
            self.exchanges[step, sum(name == step for name, _ in self.exchanges)] = Exchange(request, response)
        return response


@dataclass(frozen=True)
class Flow:
    """A sequence of requests, and those of its steps that are mutated."""

    name: str
    run: Callable[[Session], object]
    steps: Sequence[str] = ()


def encode(document: Any) -> bytes:
    """Encode a manifest. A key may end in `<again>` to repeat another key, and `<raw>` text is not quoted."""
    text = json.dumps(document).replace('<again>"', '"')
    return text.replace('"<raw>', "").replace('</raw>"', "").encode()


def descriptor(media_type: str, content: bytes) -> dict[str, Any]:
    """Return the descriptor of some content."""
    return {"mediaType": media_type, "size": len(content), "digest": digest_of(content)}


def manifest(media_type: str, *children: Mapping[str, Any]) -> dict[str, Any]:
    """Return an image of CONFIG and LAYER, or an index of `children`, by default of such an image."""
    head = {"schemaVersion": 2, "mediaType": media_type}
    if media_type in (OCI_INDEX, DOCKER_LIST):
        children = children or (manifest(OCI_MANIFEST if media_type == OCI_INDEX else DOCKER_MANIFEST),)
        platform = {"platform": {"architecture": "amd64", "os": "linux"}}
        return {**head, "manifests": [descriptor(child["mediaType"], encode(child)) | platform for child in children]}
    config, layer = "oci.image.config.v1+json", "oci.image.layer.v1.tar+gzip"
    if media_type == DOCKER_MANIFEST:
        config, layer = "docker.container.image.v1+json", "docker.image.rootfs.diff.tar.gzip"
    layers = [descriptor(f"application/vnd.{layer}", LAYER)]
    return {**head, "config": descriptor(f"application/vnd.{config}", CONFIG), "layers": layers}


def populate(address: str) -> None:
    """Push the content that the flows expect."""
    session = Session(address, 0)
    for repository in REPOSITORIES:
        for content in (CONFIG, LAYER, b""):
            _upload(session, repository=repository, content=content)
        for tag, media_type in TAGS.items():
            _put(session, repository, tag, manifest(media_type))
    assert all(each.response.is_accepted for each in session.exchanges.values()), session.exchanges


def _read(step: str, path: str, digest: str, session: Session) -> None:
    session.send(step, Request("GET", path, headers=(ACCEPT,), digest=digest))


def _read_manifest(tag: str, *, by_digest: bool) -> Flow:
    digest = digest_of(encode(manifest(TAGS[tag])))
    run = partial(_read, "get manifest", f"/v2/{READ}/manifests/{digest if by_digest else tag}", digest)
    return Flow(f"pull {tag} by {'digest' if by_digest else 'tag'}", run, ["get manifest"])


def _read_blob(name: str, content: bytes) -> Flow:
    digest = digest_of(content)
    return Flow(name, partial(_read, "get blob", f"/v2/{READ}/blobs/{digest}", digest), ["get blob"])


def _upload(
    session: Session,
    *,
    repository: str = WRITE,
    content: bytes | None = None,
    patches: int = 0,
    last_bytes: int = CHUNK_BYTES,
    has_ranges: bool = False,
    algorithm: str = "sha256",
) -> None:
    """Upload a blob with some PATCH requests and a PUT that has the remaining bytes, and read it back."""
    content = noise(patches * CHUNK_BYTES + last_bytes, session.number) if content is None else content
    digest = digest_of(content, algorithm)
    url = session.send("start", Request("POST", f"/v2/{repository}/blobs/uploads/", digest=digest)).headers.get(
        "location"
    )
    if not url:
        return
    template = Request("PATCH", "", headers=(BINARY,), digest=digest, first_url=url)
    for offset in range(0, patches * CHUNK_BYTES, CHUNK_BYTES):
        patch = replace(template, body=content[offset : offset + CHUNK_BYTES], offset=offset).at(url)
        patch = patch.with_header("Content-Range", f"{offset}-{offset + CHUNK_BYTES - 1}") if has_ranges else patch
        response = session.send("patch", patch)
        url = response.headers.get("location", url) if response.is_accepted else url
    if has_ranges:
        session.send("status", replace(template, method="GET").at(url))
    put = replace(template, method="PUT", body=content[patches * CHUNK_BYTES :], offset=patches * CHUNK_BYTES)
    session.send("finish", put.at(url).with_parameters(f"digest={digest}"))
    session.send("check", Request("GET", f"/v2/{repository}/blobs/{digest}"))


def _post_blob(session: Session) -> None:
    """Upload a blob in one request. Distribution ignores its body, and expects a PUT."""
    content = noise(CHUNK_BYTES, session.number)
    digest = digest_of(content)
    post = Request("POST", f"/v2/{WRITE}/blobs/uploads/", f"digest={digest}", (BINARY,), content, digest=digest)
    response = session.send("post blob", post)
    if response.status == 202:
        session.send("finish", replace(post, method="PUT").at(response.headers["location"]).with_parameters(post.query))
    session.send("check", Request("GET", f"/v2/{WRITE}/blobs/{digest}"))


def _cancel(session: Session) -> None:
    url = session.send("start", Request("POST", f"/v2/{WRITE}/blobs/uploads/")).headers["location"]
    session.send("cancel", Request("DELETE", "", first_url=url).at(url))


def _mount(session: Session, content: bytes = LAYER) -> None:
    path, digest = f"/v2/{session.repository}/blobs/", digest_of(content)
    session.send("mount", Request("POST", f"{path}uploads/", f"mount={digest}&from={READ}", digest=digest))
    session.send("check", Request("GET", path + digest))


def _put(session: Session, repository: str, tag: str | None, document: Mapping[str, Any]) -> str:
    """Push a manifest, by digest if there is no tag, read it back, and return its digest."""
    body, path = encode(document), f"/v2/{repository}/manifests/"
    digest, headers = digest_of(body), (("Content-Type", document["mediaType"]),)
    put = Request("PUT", path + (tag or digest), headers=headers, body=body, digest=digest, document=document)
    response = session.send("put index" if "manifests" in document else "put image", put)
    reference = tag or response.headers.get("docker-content-digest", digest)
    if response.is_accepted:
        session.send("check", Request("GET", path + reference, headers=(ACCEPT,)))
    return digest


def _push(media_type: str, tag: str | None, session: Session) -> None:
    _put(session, WRITE, tag and tag.format(session.number), {**manifest(media_type), "case": session.number})


def _push_image(session: Session) -> str:
    _mount(session, CONFIG)
    _mount(session, LAYER)
    return _put(session, session.repository, "v1", manifest(OCI_MANIFEST))


def _delete(session: Session, kind: str, reference: str) -> None:
    path = f"/v2/{session.repository}/{kind}s/{reference}"
    session.send(f"delete {kind}", Request("DELETE", path, digest=reference))


def _delete_manifest(session: Session) -> None:
    _delete(session, "manifest", _push_image(session))
    session.send("check", Request("GET", f"/v2/{session.repository}/tags/list"))


def _delete_tag(session: Session) -> None:
    digest = _push_image(session)
    _delete(session, "manifest", "v1")
    session.send("check", Request("GET", f"/v2/{session.repository}/manifests/{digest}", headers=(ACCEPT,)))


def _delete_blob(session: Session) -> None:
    _mount(session)
    _delete(session, "blob", digest_of(LAYER))


def _delete_layer(session: Session) -> None:
    _push_image(session)
    _delete(session, "blob", digest_of(LAYER))


def _delete_child(tag: str | None, session: Session) -> None:
    """Delete the child of an index, and then push an index of that index."""
    digest = _push_image(session)
    _put(session, session.repository, tag, manifest(OCI_INDEX))
    _delete(session, "manifest", digest)
    _put(session, session.repository, "outer", manifest(OCI_INDEX, manifest(OCI_INDEX)))


def _list_tags_without_manifests(session: Session) -> None:
    _mount(session)
    session.send("check", Request("GET", f"/v2/{session.repository}/tags/list"))


_NAMES = ["a", "a__b", "a---b", "a.b_c-d/e", "a___b", "a..b", "a-", "blobs/uploads", "a/manifests/b", "a/tags", "v2/v2"]
_NAMES += ["a/B", "Upper/a", "example.com/a", "example.com:5000/a", "a/" * 127 + "a", "a/" * 127 + "aa"]
_TAGS = [
    "_",
    "A.b-C_",
    "a..b--",
    "sha256-" + "0" * 64 + ".sig",
    "0" * 64,
    "t" * 128,
    "t" * 129,
    "-a",
    ".a",
    "a+b",
    "%41",
]

FLOWS = (
    Flow("ping", partial(_read, "ping", "/v2/", ""), ["ping"]),
    Flow("catalog", partial(_read, "list", "/v2/_catalog", ""), ["list"]),
    Flow("tags", partial(_read, "list", f"/v2/{READ}/tags/list", ""), ["list"]),
    *(_read_manifest(tag, by_digest=by_digest) for tag in TAGS for by_digest in (False, True)),
    _read_blob("pull blob", LAYER),
    _read_blob("pull empty blob", b""),
    Flow("monolithic upload", _upload, ["start", "finish"]),
    Flow("streamed upload", partial(_upload, patches=1, last_bytes=0), ["patch", "finish"]),
    Flow("upload in several streams", partial(_upload, patches=2), ["patch", "finish"]),
    Flow("chunked upload", partial(_upload, patches=2, has_ranges=True), ["patch", "status", "finish"]),
    Flow("single-request upload", _post_blob, ["post blob"]),
    Flow("cancelled upload", _cancel, ["cancel"]),
    *(Flow(f"{name} upload", partial(_upload, patches=1, algorithm=name)) for name in ("sha384", "sha512")),
    *(Flow(f"repository {name[:20]} of length {len(name)}", partial(_upload, repository=name)) for name in _NAMES),
    Flow("mount", _mount, ["mount"]),
    Flow("push OCI image", partial(_push, OCI_MANIFEST, "t{}"), ["put image"]),
    Flow("push Docker image", partial(_push, DOCKER_MANIFEST, None), ["put image"]),
    Flow("push OCI index", partial(_push, OCI_INDEX, None), ["put index"]),
    Flow("push Docker list", partial(_push, DOCKER_LIST, "t{}"), ["put index"]),
    *(Flow(f"tag {tag[:20]} of length {len(tag)}", partial(_push, OCI_MANIFEST, tag)) for tag in _TAGS),
    Flow("delete manifest", _delete_manifest, ["delete manifest"]),
    Flow("delete tag", _delete_tag),
    Flow("delete blob", _delete_blob, ["delete blob"]),
    Flow("delete layer of image", _delete_layer),
    Flow("delete child of tagged index", partial(_delete_child, "index")),
    Flow("delete child of untagged index", partial(_delete_child, None)),
    Flow("list tags without manifests", _list_tags_without_manifests),
)
