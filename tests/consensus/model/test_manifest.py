"""Tests for the facts that `parse_manifest` extracts, and for the manifests that it rejects."""

import json
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus.errors import InvalidManifest
from consensus.model.manifest import (
    DOCKER_LIST,
    DOCKER_MANIFEST,
    MAX_MANIFEST_BYTES,
    OCI_ARTIFACT,
    OCI_INDEX,
    OCI_MANIFEST,
    ManifestFacts,
    ParsedManifest,
    is_opaque,
    parse_manifest,
)
from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.codec import decode_command, encode_command
from consensus.state.commands.manifests import PutManifest

Json = dict[str, Any]
CONFIG = "application/vnd.oci.image.config.v1+json"
LAYER = "application/vnd.oci.image.layer.v1.tar+gzip"
KNOWN = [OCI_MANIFEST, OCI_INDEX, OCI_ARTIFACT, DOCKER_MANIFEST, DOCKER_LIST]


def digest(number: int) -> Digest:
    return Digest("sha256", f"{number:064x}")


def descriptor(number: int, media_type: str = LAYER, **extra: object) -> Json:
    return {"mediaType": media_type, "digest": str(digest(number)), "size": number, **extra}


def image(**extra: object) -> Json:
    return {"schemaVersion": 2, "config": descriptor(1, CONFIG), "layers": [descriptor(2), descriptor(3)], **extra}


def index(**extra: object) -> Json:
    return {"schemaVersion": 2, "manifests": [descriptor(4, OCI_MANIFEST), descriptor(5, OCI_INDEX)], **extra}


def artifact(**extra: object) -> Json:
    return {"artifactType": "application/x.y", "blobs": [descriptor(6, "text/plain")], **extra}


def read(fields: object, media_type: str = OCI_MANIFEST) -> ManifestFacts:
    return parse_manifest(json.dumps(fields).encode(), media_type).facts


def reason(fields: object, media_type: str = OCI_MANIFEST) -> str:
    content = fields if isinstance(fields, bytes) else json.dumps(fields).encode()
    with pytest.raises(InvalidManifest) as raised:
        parse_manifest(content, media_type)
    assert len(str(raised.value)) < 300
    return str(raised.value)


@pytest.mark.parametrize("media_type", [OCI_MANIFEST, DOCKER_MANIFEST])
def test_image_references_its_config_and_layers(media_type: str) -> None:
    facts = read(image(mediaType=media_type), media_type)
    assert facts == ManifestFacts(media_type, CONFIG, None, (digest(1), digest(2), digest(3)), (), ())


@pytest.mark.parametrize("media_type", [OCI_INDEX, DOCKER_LIST])
def test_index_references_its_children_and_has_no_artifact_type(media_type: str) -> None:
    assert read(index(), media_type) == ManifestFacts(media_type, None, None, (), (digest(4), digest(5)), ())


def test_artifact_manifest_references_its_blobs_and_subject() -> None:
    facts = read(artifact(subject=descriptor(9)), OCI_ARTIFACT)
    assert facts == ManifestFacts(OCI_ARTIFACT, "application/x.y", digest(9), (digest(6),), (), ())


def test_repeated_digest_is_listed_once() -> None:
    assert read(image(layers=[descriptor(2), descriptor(1), descriptor(2)])).blobs == (digest(1), digest(2))


@pytest.mark.parametrize(
    "media_type",
    [
        "application/vnd.oci.image.layer.nondistributable.v1.tar",
        "application/vnd.oci.image.layer.nondistributable.v1.tar+gzip",
        "application/vnd.oci.image.layer.nondistributable.v1.tar+zstd",
        "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip",
    ],
)
def test_nondistributable_layer_is_optional(media_type: str) -> None:
    foreign = descriptor(7, media_type, urls=["https://elsewhere.example/layer"])
    parsed = parse_manifest(json.dumps(image(layers=[foreign, descriptor(2)])).encode(), OCI_MANIFEST)
    assert (parsed.facts.blobs, parsed.optional) == ((digest(1), digest(2)), (digest(7),))


def test_ordinary_layer_is_optional_only_if_it_has_a_url() -> None:
    layers = [descriptor(7, urls=["https://elsewhere.example/layer"]), descriptor(8, urls=[]), descriptor(9, urls=[""])]
    parsed = parse_manifest(json.dumps(image(layers=layers)).encode(), OCI_MANIFEST)
    assert (parsed.facts.blobs, parsed.optional) == ((digest(1), digest(8), digest(9)), (digest(7),))


def test_unknown_digest_algorithm_is_accepted_only_for_content_that_need_not_exist() -> None:
    unknown = descriptor(7, digest="multihash+base58:QmRZxt2b1FVZPNqd8hsiykDL3TdBDeTSPX9Kv46HmX4Gx8")
    assert read(image(layers=[{**unknown, "urls": ["https://x"]}], subject=unknown)) == read(image(layers=[]))
    assert "unsupported algorithm" in reason(image(layers=[unknown]))
    assert "64 lower-case" in reason(image(subject=descriptor(7, digest="sha256:abc")))


def test_build_cache_index_references_layers_as_blobs() -> None:
    cache = [descriptor(2), descriptor(3, "application/vnd.buildkit.cacheconfig.v0"), descriptor(4, OCI_MANIFEST)]
    facts = read(index(manifests=cache), OCI_INDEX)
    assert (facts.blobs, facts.manifests) == ((digest(2), digest(3)), (digest(4),))


def test_children_of_unknown_media_type_are_ambiguous() -> None:
    unknown = [descriptor(7, "application/vnd.x.y"), {"digest": str(digest(8)), "size": 1}]
    known = [descriptor(4, OCI_MANIFEST), descriptor(5, OCI_INDEX.upper()), descriptor(6, DOCKER_LIST)]
    parsed = parse_manifest(json.dumps(index(manifests=[*unknown, *known])).encode(), OCI_INDEX)
    assert parsed.ambiguous == {digest(7), digest(8)}
    assert set(parsed.facts.manifests) == {digest(number) for number in range(4, 9)}


def test_sizes_cover_all_descriptors_except_the_subject() -> None:
    for fields, media_type, numbers in (
        (image(subject=descriptor(9)), OCI_MANIFEST, (1, 2, 3)),
        (index(subject=descriptor(9)), OCI_INDEX, (4, 5)),
        (artifact(subject=descriptor(9)), OCI_ARTIFACT, (6,)),
    ):
        parsed = parse_manifest(json.dumps(fields).encode(), media_type)
        assert parsed.sizes == {digest(number): number for number in numbers}


@pytest.mark.parametrize(
    ("fields", "media_type", "expected"),
    [
        (image(artifactType="application/x"), OCI_MANIFEST, "application/x"),
        (image(artifactType=""), OCI_MANIFEST, CONFIG),
        (image(artifactType=None), OCI_MANIFEST, CONFIG),
        (image(config=descriptor(1, "")), OCI_MANIFEST, None),
        (index(artifactType="application/x"), OCI_INDEX, "application/x"),
        (index(artifactType=""), OCI_INDEX, None),
        (artifact(artifactType=None), OCI_ARTIFACT, None),
    ],
)
def test_artifact_type_follows_the_referrers_api_rules(fields: Json, media_type: str, expected: str | None) -> None:
    assert read(fields, media_type).artifact_type == expected


@pytest.mark.parametrize(("fields", "media_type"), [(image(), OCI_MANIFEST), (index(), OCI_INDEX)])
def test_annotations_are_kept_only_with_a_subject(fields: Json, media_type: str) -> None:
    annotated = {**fields, "annotations": {"k": "ü", "": ""}}
    assert read(annotated, media_type).annotations == ()
    facts = read({**annotated, "subject": descriptor(9)}, media_type)
    assert (facts.subject, facts.annotations) == (digest(9), (("k", "ü"), ("", "")))


def test_docker_manifests_have_no_subject() -> None:
    assert read(image(subject=descriptor(9)), DOCKER_MANIFEST).subject is None


def test_sha512_digests_are_accepted() -> None:
    long = Digest("sha512", "c" * 128)
    assert read(image(layers=[{"digest": str(long), "size": 0}])).blobs == (digest(1), long)


@pytest.mark.parametrize("fields", [image(layers=None), image(layers=[]), image(annotations=None, subject=None)])
def test_null_field_is_treated_as_absent(fields: Json) -> None:
    assert digest(1) in read(fields).blobs


@pytest.mark.parametrize(
    "content",
    [b"", b"\xff\xfe", b"[" * 5000, json.dumps({"image": image(subject=descriptor(9))}).encode()],
    ids=["empty", "not UTF-8", "deeply nested", "wrapped image"],
)
@pytest.mark.parametrize("media_type", ["application/json", "text/plain", "application/vnd.example+json"])
def test_unknown_media_type_is_opaque(content: bytes, media_type: str) -> None:
    assert is_opaque(media_type)
    parsed = parse_manifest(content, media_type)
    mentioned = (digest(1), digest(2), digest(3), digest(9)) if content.startswith(b"{") else ()
    assert parsed == ParsedManifest(ManifestFacts(media_type, None, None, (), (), ()), {}, frozenset(), mentioned)


@pytest.mark.parametrize("content_type", ["", "application/json", "application/octet-stream", "Text/Plain"])
def test_generic_content_type_defers_to_the_declared_media_type(content_type: str) -> None:
    assert read(image(mediaType=DOCKER_MANIFEST), content_type) == read(image(), DOCKER_MANIFEST)


@pytest.mark.parametrize("declared", [*KNOWN, "application/vnd.example.other+json"])
def test_opaque_content_type_must_match_the_declared_media_type(declared: str) -> None:
    """Otherwise its blobs could be deleted while in use, and a client that accepts its real type would not get it."""
    media_type = "application/vnd.example+json"
    deep = with_custom_field(b"[" * 5000 + b"]" * 5000 + b', "mediaType": "%s"' % declared.encode())
    assert "mediaType" in reason(deep, media_type)
    assert "mediaType" in reason(image(mediaType=declared), media_type)
    assert "mediaType" in reason(image(mediaType=declared, nested=[[{}]] * 2000), media_type)


@pytest.mark.parametrize("declared", ["text/x", "Text/X", "", None, 7, ["a/b"]])
def test_opaque_manifest_accepts_a_matching_or_meaningless_media_type(declared: object) -> None:
    assert read(image(mediaType=declared), "text/x").media_type == "text/x"


@pytest.mark.parametrize("media_type", KNOWN)
def test_known_content_type_is_case_insensitive(media_type: str) -> None:
    fields = {OCI_INDEX: index, DOCKER_LIST: index, OCI_ARTIFACT: artifact}.get(media_type, image)()
    for declared in ({}, {"mediaType": media_type}):
        assert read({**fields, **declared}, media_type.upper()) == read(fields, media_type)
    assert "mediaType" in reason({**fields, "mediaType": media_type.upper()}, media_type)


def test_known_media_types_are_not_opaque() -> None:
    assert not any(map(is_opaque, KNOWN))


@pytest.mark.parametrize("suffix", ["json", "prettyjws"])
def test_docker_schema_1_is_rejected_explicitly(suffix: str) -> None:
    assert "schema 1" in reason(b"{}", f"application/vnd.docker.distribution.manifest.v1+{suffix}")
    assert "schemaVersion" in reason({"schemaVersion": 1, "fsLayers": []}, DOCKER_MANIFEST)


@pytest.mark.parametrize(
    ("fields", "media_type", "part"),
    [
        (image(mediaType=DOCKER_MANIFEST), OCI_MANIFEST, "Content-Type"),
        (image(mediaType=7), OCI_MANIFEST, "$.mediaType"),
        (image(manifests=[]), OCI_MANIFEST, "manifests is not allowed"),
        (image(fsLayers=[]), OCI_MANIFEST, "fsLayers is not allowed"),
        (index(layers=[]), OCI_INDEX, "layers is not allowed"),
        (index(config=descriptor(1)), OCI_INDEX, "config is not allowed"),
        (artifact(layers=[descriptor(1)]), OCI_ARTIFACT, "layers is not allowed"),
        (image(schemaVersion=1), OCI_MANIFEST, "schemaVersion"),
        (image(schemaVersion=2.0), OCI_MANIFEST, "schemaVersion"),
        (image(schemaVersion=None), OCI_MANIFEST, "schemaVersion"),
        (image(config=None), OCI_MANIFEST, "config must be an object"),
        (image(config=[]), OCI_MANIFEST, "$.config"),
        (image(layers={}), OCI_MANIFEST, "$.layers"),
        (image(layers=[None]), OCI_MANIFEST, "$.layers[0]"),
        (image(layers=[descriptor(1, size=-1)]), OCI_MANIFEST, "$.layers[0].size"),
        (image(layers=[descriptor(1, size=1.5)]), OCI_MANIFEST, "$.layers[0].size"),
        (image(layers=[descriptor(1, size=True)]), OCI_MANIFEST, "$.layers[0].size"),
        (image(layers=[descriptor(1, size=None)]), OCI_MANIFEST, "$.layers[0].size"),
        (image(layers=[descriptor(2), descriptor(2, size=3)]), OCI_MANIFEST, "two different sizes"),
        (image(layers=[descriptor(1, digest="sha256:../../x")]), OCI_MANIFEST, "invalid digest"),
        (image(layers=[descriptor(1, digest="md5:" + "a" * 32)]), OCI_MANIFEST, "invalid digest"),
        (image(layers=[descriptor(1, digest=None)]), OCI_MANIFEST, "$.layers[0].digest"),
        (image(layers=[descriptor(1, mediaType=5)]), OCI_MANIFEST, "mediaType"),
        (image(subject=descriptor(9), artifactType="a" * 256), OCI_MANIFEST, "artifact type"),
        (image(subject=descriptor(9), config=descriptor(1, "a/b\r\nX: y")), OCI_MANIFEST, "artifact type"),
        (image(layers=[descriptor(1, size=2**63)]), OCI_MANIFEST, "$.layers[0].size"),
        (image(Layers=[]), OCI_MANIFEST, "must be spelled layers"),
        (image(layers=[descriptor(2, Digest=str(digest(3)))]), OCI_MANIFEST, "must be spelled digest"),
        (image(layers=[descriptor(1, urls="https://x")]), OCI_MANIFEST, "$.layers[0].urls"),
        (image(layers=[descriptor(1, urls=[1])]), OCI_MANIFEST, "$.layers[0].urls"),
        (image(layers=[descriptor(1, annotations={"k": 1})]), OCI_MANIFEST, "$.layers[0].annotations"),
        (image(artifactType=["x"]), OCI_MANIFEST, "artifactType"),
        (image(subject="x"), OCI_MANIFEST, "$.subject"),
        (image(subject={}), OCI_MANIFEST, "$.subject"),
        (image(annotations=[]), OCI_MANIFEST, "$.annotations"),
        ([], OCI_MANIFEST, "Expected `object`"),
        ("text", OCI_MANIFEST, "Expected `object`"),
    ],
)
def test_invalid_manifest_is_rejected_with_reason(fields: object, media_type: str, part: str) -> None:
    assert part in reason(fields, media_type)


def with_custom_field(text: bytes) -> bytes:
    return json.dumps(image(custom=0)).encode().replace(b'"custom": 0', b'"custom": ' + text)


@pytest.mark.parametrize(
    "value",
    [
        b"[1, 2.5, null, {}]",
        b"1e400",
        b"0." + b"1" * 5000,
        b"9223372036854775808",
        b'{"k": 1, "k": 1}',
        b'"\\ud800"',
        b"[" * 32 + b"]" * 32,
        b'{"k":' * 900 + b"0" + b"}" * 900,
        b"[" * 50_000 + b"]" * 50_000,
        b"[0" + b",0" * 100_000 + b"]",
    ],
    ids=lambda value: f"{len(value)} bytes",
)
def test_unknown_field_may_have_any_value(value: bytes) -> None:
    assert parse_manifest(with_custom_field(value), OCI_MANIFEST).facts == read(image())
    in_layer = json.dumps(image(layers=[descriptor(2, custom=0), descriptor(3)])).encode()
    assert parse_manifest(in_layer.replace(b'"custom": 0', b'"custom": ' + value), OCI_MANIFEST).facts == read(image())


def test_fields_that_are_never_served_may_be_unusual() -> None:
    layers = [descriptor(2, "a" * 256), descriptor(3, "a/b\r\nX: y")]
    facts = read(image(mediaType="", layers=layers, artifactType="a" * 256))
    assert (facts.blobs, facts.artifact_type) == (read(image()).blobs, None)


def test_annotations_are_decoded_as_in_go() -> None:
    facts = read(image(subject=descriptor(9), annotations={"null": None, "\udc00": "\ud800 \U0001f433"}))
    assert facts.annotations == (("null", ""), ("\ufffd", "\ufffd \U0001f433"))


@pytest.mark.parametrize(
    ("content", "part"),
    [
        (b"", "not JSON"),
        (b"{", "not JSON"),
        (b"\xef\xbb\xbf{}", "not JSON"),
        ('{"a": "ü"}'.encode("latin-1"), "not UTF-8"),
        ("{}".encode("utf-16"), "not UTF-8"),
        (with_custom_field(b"0} {"), "not JSON"),
        (with_custom_field(b"NaN"), "not JSON"),
        (with_custom_field(b"-Infinity"), "not JSON"),
        (with_custom_field(b'"\n"'), "not JSON"),
        (with_custom_field(b'0, "layers": []'), "key layers twice"),
        (with_custom_field(b'0, "l\\u0061yers": []'), "key layers twice"),
        (with_custom_field(b"[" * 60_000), "not JSON"),
        (with_custom_field(b"[" * 5000 + b"0 0" + b"]" * 5000), "not JSON"),
        (b"[" * MAX_MANIFEST_BYTES, "Expected `object`"),
        (b"{}" * (MAX_MANIFEST_BYTES // 2), "not JSON"),
        (b" " * (MAX_MANIFEST_BYTES + 1), "at most"),
    ],
    ids=lambda value: f"{len(value)} bytes" if isinstance(value, bytes) else value,
)
def test_invalid_or_ambiguous_json_is_rejected(content: bytes, part: str) -> None:
    assert part in reason(content)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=9),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=9), inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.e2e
@given(st.sampled_from(KNOWN), st.sampled_from([image(), index(), artifact()]), st.data())
def test_arbitrary_field_value_is_parsed_or_rejected(media_type: str, fields: Json, data: st.DataObject) -> None:
    names = [*fields, "subject", "annotations", "artifactType", "mediaType"]
    changed = {**fields, data.draw(st.sampled_from(names)): data.draw(JSON)}
    try:
        facts = read(changed, media_type)
    except InvalidManifest:
        return
    put = PutManifest(RepositoryName("r"), digest(1), 1, None, facts, (), None, sparse=False)
    assert decode_command(encode_command(put)) == put


@given(st.binary(max_size=200), st.sampled_from(KNOWN))
def test_random_bytes_are_parsed_or_rejected(content: bytes, media_type: str) -> None:
    with suppress(InvalidManifest):
        parse_manifest(content, media_type)
