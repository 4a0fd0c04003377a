"""Real cosign and oras sign, attest and describe blocked images on a node that requires credentials."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

import httpx
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from chaos.harness.access import RBAC, create_robot
from chaos.harness.node import NodeProcess
from tests.clients.workspace import Workspace
from tests.support.cli import meridian
from tests.support.nodes import running_node
from tests.support.security.advisories import osv_record
from tests.support.security.images import Pushable, python_image
from tests.support.security.remote import apply_resource, enforce, final_refusal, import_advisories, push, refusal

FORMATS = {
    "bundle": ("--signing-config=config.json", "--trusted-root=root.json"),
    "tag": ("--use-signing-config=false", "--tlog-upload=false", "--new-bundle-format=false"),
}
SOURCE, BUILDER = "https://github.com/example/app", "https://ci.example.com/builder"
PROVENANCE = {
    "slsaprovenance1": {
        "buildDefinition": {
            "buildType": "https://example.com/build",
            "externalParameters": {},
            "resolvedDependencies": [{"uri": f"git+{SOURCE}@refs/heads/main", "digest": {"gitCommit": "a" * 40}}],
        },
        "runDetails": {"builder": {"id": BUILDER}},
    },
    "slsaprovenance02": {
        "builder": {"id": BUILDER},
        "buildType": "https://example.com/build",
        "invocation": {"configSource": {"uri": f"git+{SOURCE}@refs/heads/main", "digest": {"sha1": "a" * 40}}},
    },
}


class SigningRegistry(NamedTuple):
    """A node, the keys `trusted` and `other`, the credentials by role, and clients with two of those roles."""

    node: NodeProcess
    workspace: Workspace
    accounts: dict[str, tuple[str, str]]
    signer: httpx.Client
    reader: httpx.Client

    def push(self, repository: str) -> Pushable:
        """Push an image that no other repository has, with the tag v1."""
        push(self.signer, repository, image := python_image(app=repository.replace("/", ".")), "v1")
        return image

    def run(self, role: str, *command: str) -> str:
        self.workspace.store_credentials(self.accounts[role])
        return self.workspace.run(*command)

    def sign(self, repository: str, form: str, *, key: str = "trusted") -> None:
        self.run("signer", "cosign", "sign", "--yes", f"--key={key}.key", *FORMATS[form], self.name(repository))

    def attest(self, repository: str, form: str, kind: str) -> None:
        (self.workspace.directory / "predicate.json").write_text(json.dumps(PROVENANCE[kind]))
        options = ("--yes", "--key=trusted.key", f"--type={kind}", "--predicate=predicate.json", *FORMATS[form])
        self.run("signer", "cosign", "attest", *options, self.name(repository))

    def name(self, repository: str) -> str:
        return f"{self.node.address}/{repository}:v1"

    def refusal(self, repository: str) -> str:
        return final_refusal(self.reader, repository, "v1")

    def trusted(self) -> dict[str, Any]:
        return {"public_keys": [(self.workspace.directory / "trusted.pub").read_text()]}


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SigningRegistry]:
    directory = tmp_path_factory.mktemp("cosign")
    with running_node(directory / "node", settings=RBAC) as node, node.client() as signer, node.client() as reader:
        workspace = Workspace(directory / "home", node.address, {"COSIGN_PASSWORD": ""})
        for key in ("trusted", "other"):
            workspace.run("cosign", "generate-key-pair", f"--output-key-prefix={key}")
        workspace.run("cosign", "signing-config", "create", "--out=config.json")
        workspace.run("cosign", "trusted-root", "create", "--out=root.json")
        apply_resource(node, "Role", "signer", actions=["pull", "push", "pull-unverified"])
        accounts = {role: create_robot(node, role, role) for role in ("signer", "reader")}
        signer.auth, reader.auth = httpx.BasicAuth(*accounts["signer"]), httpx.BasicAuth(*accounts["reader"])
        running = SigningRegistry(node, workspace, accounts, signer, reader)
        enforce(node, "prod", require_signature=running.trusted())
        yield running
        assert not node.errors_logged()


@pytest.mark.parametrize("form", FORMATS)
def test_blocked_image_is_signed_and_admitted(registry: SigningRegistry, form: str) -> None:
    image = registry.push(repository := f"prod/signed-{form}")
    assert "it is not signed" in registry.refusal(repository)
    registry.sign(repository, form)
    assert refusal(registry.reader, repository, "v1") == ""  # The first pull waits for the verification.
    option = "--trusted-root=root.json" if form == "bundle" else "--new-bundle-format=false"
    verify = ("cosign", "verify", "--key=trusted.pub", "--insecure-ignore-tlog", option, registry.name(repository))
    (verified,) = json.loads(registry.run("reader", *verify))
    assert verified["critical"]["image"]["docker-manifest-digest"] == image.digest


def test_signature_with_an_ed25519_key_admits(registry: SigningRegistry) -> None:
    """cosign 3.0.4 cannot make a bundle with such a key."""
    directory = registry.workspace.directory
    private_key = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (directory / "ed25519.pem").write_bytes(private_key)
    registry.workspace.run("cosign", "import-key-pair", "--key=ed25519.pem", "--output-key-prefix=ed25519")
    enforce(registry.node, "edwards", require_signature={"public_keys": [(directory / "ed25519.pub").read_text()]})

    registry.push("edwards/app")
    assert "it is not signed" in registry.refusal("edwards/app")
    registry.sign("edwards/app", "tag", key="ed25519")
    assert registry.refusal("edwards/app") == ""


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMATS)
def test_wrong_key_and_attestation_do_not_admit(registry: SigningRegistry, form: str) -> None:
    registry.push(repository := f"prod/wrong-{form}")
    registry.sign(repository, form, key="other")
    assert "no valid signature from a trusted signer" in registry.refusal(repository)
    registry.attest(repository, form, "slsaprovenance1")
    assert "an attestation from a trusted signer, but no signature" in registry.refusal(repository)


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMATS)
def test_transplanted_signature_does_not_admit(registry: SigningRegistry, form: str) -> None:
    signed, client = registry.push(repository := f"prod/transplant-{form}"), registry.signer
    registry.sign(repository, form)
    assert registry.refusal(repository) == ""
    push(client, repository, other := python_image(other=form), "v1")
    tags = [f"{each.digest.replace(':', '-')}.sig" for each in (signed, other)]
    if form == "tag":
        response = client.get(f"/v2/{repository}/manifests/{tags[0]}").raise_for_status()
        push(client, repository, Pushable(response.content, response.headers["content-type"]), tags[1])
    else:
        (found,) = client.get(f"/v2/{repository}/referrers/{signed.digest}").json()["manifests"]
        manifest = client.get(f"/v2/{repository}/manifests/{found['digest']}").json() | {"subject": other.descriptor}
        push(client, repository, Pushable(json.dumps(manifest).encode(), found["mediaType"]))
    assert "another image" in registry.refusal(repository)


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize("kind", PROVENANCE)
def test_provenance_admits_and_shows_source_and_builder(registry: SigningRegistry, form: str, kind: str) -> None:
    node, rule = registry.node, registry.trusted() | {"sources": [SOURCE]}
    enforce(node, "built", require_provenance=rule | {"builders": [BUILDER]})
    registry.push(repository := f"built/{kind}-{form}")
    assert "no SLSA provenance" in registry.refusal(repository)
    registry.attest(repository, form, kind)
    assert registry.refusal(repository) == ""
    (claim,) = node.api(f"/admissions/{repository}?reference=v1").json()["verified"]
    assert (claim["source"], claim["builder"], claim["revision"]) == (SOURCE, BUILDER, "a" * 40)
    shown = meridian("image", "check", f"{repository}:v1", cwd=node.directory)
    assert (shown.returncode, SOURCE in shown.stdout, BUILDER in shown.stdout) == (0, True, True), shown
    enforce(node, "built", require_provenance=rule | {"builders": ["https://other.example.com/*"]})
    assert f"names the builder {BUILDER!r}" in registry.refusal(repository)


@pytest.mark.slow
def test_attached_sbom_is_reported_but_does_not_block(registry: SigningRegistry) -> None:
    node, component = registry.node, {"type": "library", "name": "lodash", "purl": "pkg:npm/lodash@4.17.15"}
    import_advisories(node, osv_record("CVE-2020-8203", "npm", "lodash", fixed="4.17.19", severity="critical"))
    enforce(node, "safe", vulnerabilities={"not_covered": "allow"})
    registry.push("safe/app")
    assert registry.refusal("safe/app") == ""
    sbom = {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "components": [component]}
    (registry.workspace.directory / "sbom.json").write_text(json.dumps(sbom))
    kind = "application/vnd.cyclonedx+json"
    attach = ("oras", "attach", "--plain-http", f"--artifact-type={kind}", registry.name("safe/app"))
    registry.run("signer", *attach, f"sbom.json:{kind}")
    scanned = meridian("image", "scan", "safe/app:v1", "--wait", "--json", "--fail-on=high", cwd=node.directory)
    findings = [finding["id"] for finding in json.loads(scanned.stdout)["sbom_findings"]]
    assert (scanned.returncode, findings) == (0, ["CVE-2020-8203"])
    assert registry.refusal("safe/app") == ""
