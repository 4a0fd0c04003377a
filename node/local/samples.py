"""The sample repositories and resources with which `meridian local demo` fills the local cluster.

The archives and manifests are valid, but the programs and weights in them are filler, and the signatures sign nothing.
The content is the same in every run, so the demo can tell which repositories it has already pushed.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

from node.local.artifacts import (
    BuiltBlob,
    BuiltManifest,
    Files,
    build_config,
    build_index,
    build_layer,
    build_manifest,
    json_blob,
)

Push = tuple[BuiltManifest, Sequence[str]]  # A manifest and its tags. Without tags, it is pushed by digest.
_Step = tuple[str, Files]  # A Dockerfile instruction and the files of its layer, if it has one.

_OCI = "org.opencontainers.image"
_DEBIAN_RELEASE = 99  # It does not exist, so the sample advisories cannot make a real image look covered.
_CREATED = "2026-01-12T09:30:00Z"
_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_NOT_A_SIGNATURE = "This is a sample from the Meridian demo, and not a real signature."
_SIGNATURE = base64.b64encode(_NOT_A_SIGNATURE.encode()).decode()
_EMPTY_CONFIG = json_blob("application/vnd.oci.empty.v1+json", {})


def sample_repositories() -> dict[str, list[Push]]:
    """Return the pushes of each repository in order. The last push of a repository marks it as complete."""
    web = _releases("web", "The storefront of the sample shop.", "1.8.0", "1.9.0", "1.9.1", "2.0.0")
    worker = _releases("worker", "Processes the orders of the sample shop.", "0.4.0", "0.5.0", "0.5.1")
    api: list[Push] = [(_multi_platform(version), (version, "latest")) for version in ("3.1.0", "3.2.0", "3.2.1")]
    latest_web, _ = web[-1]
    latest_api, _ = api[-1]
    debian = _image(_debian("amd64"), {"Env": [_PATH], "Cmd": ["bash"]}, _annotations("debian", "A base image.", "12"))
    python = _image(_python("amd64"), {"Env": [_PATH], "Cmd": ["python3"]}, _annotations("python", "Python.", "3.12"))
    return {
        "demo/base/debian": [(debian, ("12", "bookworm", "latest"))],
        "demo/base/python": [(python, ("3.12", "3", "latest"))],
        "demo/shop/web": [*web, (_sbom(latest_web, "web"), ()), _cosign_signature(latest_web, "demo/shop/web")],
        "demo/shop/api": [*api, (_sbom(latest_api, "api"), ()), (_signature(latest_api), ())],
        "demo/shop/worker": [*worker, (_service("worker", "A build that was never released.", "0.6.0-dev"), ())],
        "demo/tools/migrate": _releases("migrate", "Migrates the database of the sample shop.", "1.0.0", "1.1.0"),
        "demo/charts/shop": [(_chart(version), (version,)) for version in ("0.2.0", "0.3.0")],
        "demo/models/recommender": [(_model(version), (version, "latest")) for version in ("v1", "v2")],
    }


def sample_resources(regions: Sequence[str]) -> list[dict[str, Any]]:
    """Return the project `demo` and resources that affect only it. The robots have no keys, so they cannot log in."""
    specs = {
        ("Robot", "ci"): {"description": "Pushes the sample images."},
        ("Robot", "deploy"): {"description": "Pulls the sample images."},
        ("RoleBinding", "robot-ci"): {"subjects": ["robot:demo/ci"], "role": "writer"},
        ("RoleBinding", "readers"): {"subjects": ["group:demo-readers"], "role": "reader"},
        ("ReplicationRule", "web"): {"repositories": ["demo/shop/web"], "regions": regions},
    }
    admission = {"repositories": ["demo/shop/**"], "mode": "warn", "vulnerabilities": {}}
    return [
        {"kind": "Project", "name": "demo", "spec": {"description": "A sample web shop."}},
        *({"kind": kind, "project": "demo", "name": name, "spec": spec} for (kind, name), spec in specs.items()),
        {"kind": "Group", "name": "demo-readers", "spec": {"members": ["robot:demo/deploy"]}},
        {"kind": "AdmissionPolicy", "name": "demo-shop", "spec": admission},
    ]


def sample_advisories() -> list[dict[str, Any]]:
    """Return fictional OSV records about the fictional packages of the sample services."""
    flaws = (
        ("demo-templates", "1.4.2", "CRITICAL", "code execution through a template"),
        ("demo-http", "2.2.0", "HIGH", "request smuggling"),
        ("demo-http", "2.1.1", "LOW", "version disclosure in error pages"),
    )
    records = []
    for number, (name, fixed, severity, summary) in enumerate(flaws, 1):
        ranges = [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}, {"fixed": fixed}]}]
        record = {"id": f"DEMO-2026-{number:04}", "modified": _CREATED, "summary": f"A fictional sample: {summary}"}
        affected = [{"package": {"ecosystem": f"Debian:{_DEBIAN_RELEASE}", "name": name}, "ranges": ranges}]
        records.append({**record, "affected": affected, "database_specific": {"severity": severity}})
    return records


def _filler(seed: str, kibibytes: int) -> bytes:
    """Return bytes that do not compress and that depend only on `seed`."""
    return hashlib.shake_128(seed.encode()).digest(1024 * kibibytes)


def _annotations(name: str, description: str, version: str) -> dict[str, str]:
    fields = {"title": name, "description": description, "version": version, "created": _CREATED}
    fields |= {"source": f"https://git.example.com/demo/{name}", "licenses": "Apache-2.0"}
    return {f"{_OCI}.{key}": value for key, value in fields.items()}


def _debian(architecture: str) -> list[_Step]:
    files = {"etc/debian_version": b"12.9\n", "usr/bin/bash": _filler(f"bash {architecture}", 600)}
    return [("ADD rootfs.tar.xz / # buildkit", files), ('CMD ["bash"]', {})]


def _python(architecture: str) -> list[_Step]:
    command = "RUN /bin/sh -c apt-get update && apt-get install -y --no-install-recommends python3 # buildkit"
    files = {"usr/bin/python3": _filler(f"python {architecture}", 900)}
    return [*_debian(architecture), (command, files), ('CMD ["python3"]', {})]


def _image(
    steps: Sequence[_Step], config: Mapping[str, object], annotations: Mapping[str, str], architecture: str = "amd64"
) -> BuiltManifest:
    layers = [build_layer(files) for _, files in steps if files]
    history = [
        {"created": _CREATED, "created_by": instruction} | ({} if files else {"empty_layer": True})
        for instruction, files in steps
    ]
    fields = {"architecture": architecture, "created": _CREATED, "config": {**config, "Labels": annotations}}
    return build_manifest(build_config(layers, history=history, **fields), layers, annotations=annotations)


def _service(name: str, description: str, version: str, architecture: str = "amd64") -> BuiltManifest:
    """Build a Python service. All of its versions share the layers of the base image and of the dependencies."""
    entrypoint = ["python3", "-m", name]
    arguments = ["--port", "8080"]
    dependencies = {"usr/lib/python3/dist-packages/native.so": _filler(f"{name} {architecture}", 300)}
    packages = {"demo-http": "2.1.0", "demo-templates": "1.4.0" if name == "web" else "1.4.2"}
    status = "".join(
        f"Package: {package}\nStatus: install ok installed\nVersion: {installed}\n\n"
        for package, installed in packages.items()
    )
    dependencies["var/lib/dpkg/status"] = status.encode()
    dependencies["etc/os-release"] = f"ID=debian\nVERSION_ID={_DEBIAN_RELEASE}\n".encode()
    source = {f"app/{name}.py": f'print("{name} {version}")\n'.encode(), "app/assets.bin": _filler(name + version, 80)}
    steps: list[_Step] = [
        *_python(architecture),
        ("WORKDIR /app", {}),
        ("RUN /bin/sh -c pip install --no-cache-dir -r requirements.txt # buildkit", dependencies),
        ("COPY . /app # buildkit", source),
        (f"ENV APP_VERSION={version}", {}),
        ("USER 10001", {}),
        ("EXPOSE map[8080/tcp:{}]", {}),
        (f"ENTRYPOINT {json.dumps(entrypoint)}", {}),
        (f"CMD {json.dumps(arguments)}", {}),
    ]
    config = {
        "Env": [_PATH, f"APP_VERSION={version}"],
        "Entrypoint": entrypoint,
        "Cmd": arguments,
        "User": "10001",
        "WorkingDir": "/app",
        "ExposedPorts": {"8080/tcp": {}},
    }
    return _image(steps, config, _annotations(name, description, version), architecture)


def _releases(name: str, description: str, *versions: str) -> list[Push]:
    return [(_service(name, description, version), (version, "latest")) for version in versions]


def _multi_platform(version: str) -> BuiltManifest:
    """Build an index as BuildKit does: the images, followed by an attestation manifest for each of them."""
    description = "The order API of the sample shop."
    unknown = {"architecture": "unknown", "os": "unknown"}
    images = {architecture: _service("api", description, version, architecture) for architecture in ("amd64", "arm64")}
    children: list[tuple[BuiltManifest, Mapping[str, object]]] = [
        (image, {"platform": {"architecture": architecture, "os": "linux"}}) for architecture, image in images.items()
    ]
    for image in images.values():
        layers = [_provenance(image)]
        reference = {"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": image.digest}
        attestation = build_manifest(build_config(layers, **unknown), layers)
        children.append((attestation, {"platform": unknown, "annotations": reference}))
    return build_index(children, annotations=_annotations("api", description, version))


def _provenance(image: BuiltManifest) -> BuiltBlob:
    predicate_type = "https://slsa.dev/provenance/v0.2"
    statement = {
        "_type": "https://in-toto.io/Statement/v0.1",
        "predicateType": predicate_type,
        "subject": [{"name": "demo/shop/api", "digest": {"sha256": image.digest.removeprefix("sha256:")}}],
        "predicate": {"builder": {"id": "https://ci.example.com"}, "buildType": "https://mobyproject.org/buildkit@v1"},
    }
    return json_blob("application/vnd.in-toto+json", statement, {"in-toto.io/predicate-type": predicate_type})


def _referrer(subject: BuiltManifest, layer: BuiltBlob, description: str) -> BuiltManifest:
    annotations = {f"{_OCI}.created": _CREATED, f"{_OCI}.description": description}
    return build_manifest(
        _EMPTY_CONFIG, [layer], artifactType=layer.media_type, subject=subject.descriptor, annotations=annotations
    )


def _sbom(subject: BuiltManifest, name: str) -> BuiltManifest:
    document = {
        "spdxVersion": "SPDX-2.3",
        "dataLicense": "CC0-1.0",
        "SPDXID": "SPDXRef-DOCUMENT",
        "name": name,
        "documentNamespace": f"https://example.com/spdx/{subject.digest}",
        "creationInfo": {"created": _CREATED, "creators": ["Tool: meridian-demo"]},
        "packages": [
            {"SPDXID": f"SPDXRef-{package}", "name": package, "versionInfo": version, "downloadLocation": "NOASSERTION"}
            for package, version in {"bash": "5.2.15", "python3": "3.12.8", "starlette": "0.45.2"}.items()
        ],
    }
    layer = json_blob("application/spdx+json", document, {f"{_OCI}.title": "sbom.spdx.json"})
    return _referrer(subject, layer, "A sample software bill of materials.")


def _signature(subject: BuiltManifest) -> BuiltManifest:
    media_type = "application/vnd.dev.sigstore.bundle.v0.3+json"
    digest = base64.b64encode(hashlib.sha256(subject.content).digest()).decode()
    bundle = {
        "mediaType": media_type,
        "verificationMaterial": {"publicKey": {"hint": "meridian-demo"}},
        "messageSignature": {"messageDigest": {"algorithm": "SHA2_256", "digest": digest}, "signature": _SIGNATURE},
    }
    return _referrer(subject, json_blob(media_type, bundle), _NOT_A_SIGNATURE)


def _cosign_signature(subject: BuiltManifest, repository: str) -> Push:
    """Build a signature in cosign's older format, which is found by its tag instead of by a `subject`."""
    signed = {"identity": {"docker-reference": repository}, "image": {"docker-manifest-digest": subject.digest}}
    payload = {
        "critical": signed | {"type": "cosign container image signature"},
        "optional": {"note": _NOT_A_SIGNATURE},
    }
    signature = {"dev.cosignproject.cosign/signature": _SIGNATURE}
    layers = [json_blob("application/vnd.dev.cosign.simplesigning.v1+json", payload, signature)]
    config = build_config(layers, architecture="", os="")
    manifest = build_manifest(config, layers, annotations={f"{_OCI}.description": _NOT_A_SIGNATURE})
    return manifest, (f"{subject.digest.replace(':', '-')}.sig",)


def _chart(version: str) -> BuiltManifest:
    description = "A Helm chart for the sample shop."
    chart = {"apiVersion": "v2", "name": "shop", "version": version, "appVersion": "2.0.0", "description": description}
    files = {
        "shop/Chart.yaml": "".join(f"{key}: {value}\n" for key, value in chart.items()).encode(),
        "shop/README.md": b"# Shop\n\nThis sample chart creates a ConfigMap. Set `image` to choose a version.\n",
        "shop/values.yaml": b"image: demo/shop/web:2.0.0\n",
        "shop/templates/configmap.yaml": b"apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {{ .Release.Name }}\n"
        b"data:\n  image: {{ .Values.image }}\n",
    }
    archive = build_layer(files, "application/vnd.cncf.helm.chart.content.v1.tar+gzip")
    config = json_blob("application/vnd.cncf.helm.config.v1+json", chart)
    return build_manifest(config, [archive], annotations=_annotations("shop", description, version))


def _model(version: str) -> BuiltManifest:
    """Build a model in the CNCF ModelPack format."""
    description = "Recommends products in the sample shop."
    files = (
        ("weight", "model.safetensors", _filler(f"weights {version}", 2048)),
        ("weight.config", "config.json", b'{"model_type": "bert", "hidden_size": 128}\n'),
        ("doc", "README.md", b"# Recommender\n\nThis is a sample. Its weights are filler.\n"),
    )
    layers = [
        BuiltBlob(f"application/vnd.cncf.model.{kind}.v1.raw", content, {"org.cncf.model.filepath": path})
        for kind, path, content in files
    ]
    descriptor = {"name": "recommender", "family": "bert", "version": version, "licenses": ["Apache-2.0"]}
    config = {
        "descriptor": descriptor | {"description": description, "createdAt": _CREATED},
        "config": {"architecture": "transformer", "format": "safetensors", "paramSize": "2m", "quantization": "int8"},
        "modelfs": {"type": "layers", "diffIds": [layer.digest for layer in layers]},
    }
    return build_manifest(
        json_blob("application/vnd.cncf.model.config.v1+json", config),
        layers,
        artifactType="application/vnd.cncf.model.manifest.v1+json",
        annotations=_annotations("recommender", description, version),
    )
