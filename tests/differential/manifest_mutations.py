"""Changes to the shape and the encoding of a manifest that is pushed."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any

from chaos.harness.images import digest_of
from consensus.model.manifest import OCI_INDEX, OCI_MANIFEST
from tests.differential.flows import CONFIG, LAYER, descriptor, encode
from tests.differential.mutations import PUTS, UNKNOWN_DIGEST, Mutation
from tests.differential.wire import Request

IMAGE, INDEX = ("put image",), ("put index",)
URLS = ["https://example.invalid/layer"]
FOREIGN = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip"
NON_DISTRIBUTABLE = "application/vnd.oci.image.layer.nondistributable.v1.tar+gzip"
SUBJECT = {"mediaType": OCI_MANIFEST, "size": 2, "digest": UNKNOWN_DIGEST}
OTHER_TYPES: dict[str, Any] = {"null": None, "empty text": "", "text": "x", "zero": 0, "a list": [], "an object": {}}

Edit = Callable[[Any, Any], object]  # Changes a field, given the object or list that contains it and its key.


def _with_body(request: Request, body: bytes) -> Request:
    digest = digest_of(body)
    return replace(request, body=body, digest=digest, path=request.path.replace(request.digest, digest))


def _field(path: str, description: str, steps: Sequence[str], edit: Edit) -> Mutation:
    """Return a mutation of the field at a path such as `layers.0.size`."""
    *parents, key = (int(part) if part.isdigit() else part for part in path.split("."))

    def change(request: Request) -> Request:
        container = document = deepcopy(request.document)
        with suppress(LookupError, TypeError, AttributeError):  # Another mutation has removed or replaced the field.
            for parent in parents:
                container = container[parent]
            edit(container, key)
        return _with_body(replace(request, document=document), encode(document))

    return Mutation(f"manifest {path} {description}", steps, change)


def _value(path: str, description: str, steps: Sequence[str], value: Any) -> Mutation:
    return _field(path, f"is {description}", steps, lambda parent, key: parent.__setitem__(key, deepcopy(value)))


def _update(path: str, description: str, steps: Sequence[str], **fields: Any) -> Mutation:
    return _field(path, description, steps, lambda parent, key: parent[key].update(deepcopy(fields)))


def _required(path: str, steps: Sequence[str]) -> Iterator[Mutation]:
    yield from _optional(path, steps)
    yield _field(path, "is missing", steps, lambda parent, key: parent.pop(key))
    yield _field(path, "is in upper case", steps, lambda parent, key: parent.update({key.upper(): parent.pop(key)}))
    yield _field(path, "is repeated", steps, lambda parent, key: parent.update({f"{key}<again>": parent[key]}))


def _optional(path: str, steps: Sequence[str]) -> Iterator[Mutation]:
    return (_value(path, description, steps, value) for description, value in OTHER_TYPES.items())


def _descriptor(path: str, steps: Sequence[str]) -> Iterator[Mutation]:
    for name in ("mediaType", "size", "digest"):
        yield from _required(f"{path}.{name}", steps)
    for description, size in {"too small": 1, "negative": -1, "a fraction": 1000.0, "huge": 2**63}.items():
        yield _value(f"{path}.size", description, steps, size)
    yield _value(f"{path}.digest", "unknown", steps, UNKNOWN_DIGEST)
    yield _value(f"{path}.mediaType", "unknown", steps, "application/vnd.example+json; version=1")
    yield _value(f"{path}.mediaType", "long", steps, "application/" + "x" * 300)
    yield _update(path, "has urls", steps, urls=URLS)
    yield _update(path, "has urls and was not pushed", steps, urls=URLS, digest=UNKNOWN_DIGEST)
    yield _update(path, "has a null url", steps, urls=[None])
    yield _update(path, "has data", steps, data="e30=")
    yield _update(path, "has unknown fields", steps, **{"x": {"digest": 1}, "x<again>": [], "": None})
    yield _value(f"{path}.annotations", "an object with null", steps, {"a": None})


def _layers() -> Iterator[Mutation]:
    for name in ("urls", "annotations", "platform", "artifactType"):
        yield from _optional(f"layers.0.{name}", IMAGE)
    absent = partial(_update, "layers.0", steps=IMAGE, digest=UNKNOWN_DIGEST)
    for name, media_type in {"foreign": FOREIGN, "non-distributable": NON_DISTRIBUTABLE}.items():
        yield absent(f"is {name}", mediaType=media_type, urls=URLS)
        yield absent(f"is {name} without urls", mediaType=media_type)
    foreign = partial(_update, "layers.0", steps=IMAGE, mediaType=FOREIGN, urls=URLS)
    yield foreign("is foreign with a sha384 digest", digest=digest_of(b"", "sha384"))
    yield foreign("is foreign with an invalid digest", digest="sha256:0")
    yield foreign("is foreign with size zero", digest=UNKNOWN_DIGEST, size=0)
    yield foreign("is foreign with a negative size", digest=UNKNOWN_DIGEST, size=-1)
    yield _update("layers.0", "is the empty blob", IMAGE, size=0, digest=digest_of(b""))
    yield _update("layers.0", "is the config", IMAGE, size=len(CONFIG), digest=digest_of(CONFIG))
    many = [{**descriptor(FOREIGN, b"%d" % number), "urls": URLS} for number in range(1100)]
    yield _value("layers", "1,100 foreign layers", IMAGE, many)
    yield _field("layers", "has 1,100 copies", IMAGE, lambda parent, key: parent[key].extend(parent[key][:1] * 1099))
    yield _field("layers", "has two sizes", IMAGE, lambda parent, key: parent[key].append(parent[key][0] | {"size": 1}))


def _children() -> Iterator[Mutation]:
    yield from _optional("manifests.0.platform", INDEX)
    yield _update("manifests.0", "is a layer", INDEX, **descriptor("application/vnd.oci.image.layer.v1.tar", LAYER))
    yield _value("manifests.0.mediaType", "that of an index", INDEX, OCI_INDEX)
    yield _value("manifests.0.mediaType", "that of a layer", INDEX, "application/vnd.oci.image.layer.v1.tar")
    yield _field("manifests", "has 300 copies", INDEX, lambda parent, key: parent[key].extend(parent[key][:1] * 299))


def _top_level() -> Iterator[Mutation]:
    for name, steps in (("schemaVersion", PUTS), ("mediaType", PUTS), ("config", IMAGE), ("layers", IMAGE)):
        yield from _required(name, steps)
    yield from _required("manifests", INDEX)
    for name in ("annotations", "subject", "artifactType"):
        yield from _optional(name, PUTS)
    for name, steps in (
        ("manifests", IMAGE),
        ("config", INDEX),
        ("layers", INDEX),
        ("blobs", PUTS),
        ("fsLayers", PUTS),
    ):
        yield from _optional(name, steps)
    for version in (1, 3, 2.0, "2"):
        yield _value("schemaVersion", repr(version), PUTS, version)
    yield _value("subject", "not pushed", PUTS, SUBJECT)
    yield _value("subject", "without a size", PUTS, {"digest": UNKNOWN_DIGEST})
    yield _value("subject", "a sha384 digest", PUTS, {**SUBJECT, "digest": digest_of(b"", "sha384")})
    yield _value("artifactType", "long", PUTS, "application/" + "x" * 300)
    yield _value("annotations", "an object with a number", PUTS, {"a": 1})
    yield _value("annotations", "an object with odd keys", PUTS, {"": "", "a": "\0\ud800é", "a<again>": "b", "A": None})
    yield _value("annotations", "3,000 entries", PUTS, {f"key{number}": "x" for number in range(3000)})
    yield _value("annotations", "one long entry", IMAGE, {"k" * 5000: "x" * 300_000})
    yield _value("unknown", "deeply nested", PUTS, f"<raw>{'[' * 3000}{']' * 3000}</raw>")
    yield _value("unknown", "extreme numbers", PUTS, f"<raw>[1e999, -0, {'9' * 5000}]</raw>")
    yield _value("unknown", "NaN", PUTS, float("nan"))


def _encodings() -> Iterator[Mutation]:
    encodings: dict[str, Callable[[bytes], bytes]] = {
        "with a byte order mark": lambda body: b"\xef\xbb\xbf" + body,
        "with white space": lambda body: b"\r\n\t " + body + b"\n\n",
        "with trailing data": lambda body: body + b"{}",
        "with a trailing comma": lambda body: body[:-1] + b",}",
        "with invalid UTF-8": lambda body: body[:-1] + b',"author":"\xe9"}',
        "with escaped keys": lambda body: body.replace(b'"size"', rb'"\u0073ize"').replace(b"/", rb"\/"),
    }

    def change(convert: Callable[[bytes], bytes], request: Request) -> Request:
        return _with_body(request, convert(request.body))

    return (Mutation(f"manifest {name}", PUTS, partial(change, convert)) for name, convert in encodings.items())


MANIFEST_MUTATIONS = (
    *_descriptor("config", IMAGE),
    *_descriptor("layers.0", IMAGE),
    *_descriptor("manifests.0", INDEX),
    *_layers(),
    *_children(),
    *_top_level(),
    *_encodings(),
)
