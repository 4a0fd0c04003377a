"""Real clients under the policies of docs/how-to/enforce-admission-policies.md."""

from __future__ import annotations

import gzip
import json
import ssl
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from chaos.harness.access import create_robot
from chaos.harness.node import NodeProcess
from tests.clients.containerd import Ctr
from tests.clients.containerd import ctr as ctr
from tests.clients.workspace import Workspace
from tests.support.deploy.containers import Podman, empty_podman
from tests.support.deploy.docker import REGISTRY, Daemon, DockerUser, certificate_of, running_buildkitd
from tests.support.deploy.docker_hub import ARCHITECTURES
from tests.support.deploy.tools import run, run_unchecked
from tests.support.security.advisories import osv_record
from tests.support.security.artifacts import known_artifacts
from tests.support.security.disguises import PLATFORM, config_of
from tests.support.security.images import image_of
from tests.support.security.layers import layer, python_package
from tests.support.security.remote import apply_resource, final_refusal, import_advisories, push
from tests.support.security.signing import to_json

pytestmark = pytest.mark.timeout(600)

CVE = "CVE-2030-0001"
BLOCKED = "is blocked by AdmissionPolicy"
NO_PASSWORD = {"COSIGN_PASSWORD": ""}
# Only the builder stage, and therefore the cache, has the vulnerable package.
DOCKERFILE = """
FROM scratch AS builder
COPY vulnerable /
COPY program /built/
FROM scratch
COPY clean /
COPY --from=builder /built/program /
"""


@dataclass(frozen=True)
class Pipeline:
    """The accounts of a pipeline. Only `release` has the permission pull-unverified, and `reader` may only pull."""

    ci: DockerUser
    release: DockerUser
    reader: DockerUser
    reader_login: str
    ci_client: httpx.Client
    reader_client: httpx.Client

    def sign(self, name: str) -> None:
        options = ("--yes", "--key=cosign.key", "--signing-config=config.json", "--trusted-root=root.json")
        self.release.run("cosign", "sign", *options, f"{REGISTRY}/{name}", variables=NO_PASSWORD)

    def refusal(self, name: str) -> str:
        """Return why the reader may not pull REPOSITORY:TAG once all jobs have finished, or ""."""
        return final_refusal(self.reader_client, *name.split(":"))


@dataclass(frozen=True)
class Runtimes:
    """Podman and containerd, which pull as the reader."""

    podman: Podman
    ctr: Ctr
    login: str
    login_file: Path

    def run(self, name: str) -> list[str]:
        """Start /program in an image with each runtime. Return its output, or else the runtime's error."""
        image = f"{REGISTRY}/{name}"
        options = ("--rm", "--quiet", "--network=none", "--ipc=none", "--tls-verify=false")
        result = self.podman.unchecked("run", f"--authfile={self.login_file}", *options, image, "/program")
        return [result.stdout.strip() or result.stderr, self._run_in_containerd(image)]

    def _run_in_containerd(self, image: str) -> str:
        try:
            self.ctr("images", "pull", "--skip-verify", "--snapshotter=native", f"--user={self.login}", image)
            return self.ctr("run", "--rm", "--snapshotter=native", image, "test", "/program").strip()
        except AssertionError as error:
            return str(error)


def client_of(node: NodeProcess, login: tuple[str, str]) -> httpx.Client:
    trust = ssl.create_default_context(cafile=certificate_of(node))
    return httpx.Client(base_url=f"https://{REGISTRY}", auth=login, verify=trust, trust_env=False, timeout=30)


@pytest.fixture(scope="module")
def pipeline(node: NodeProcess, dockerd: Daemon, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pipeline]:
    apply_resource(node, "Role", "signer", actions=["pull", "push", "pull-unverified"])
    users = {}
    logins = {}
    for role in ("writer", "signer", "reader"):
        logins[role] = create_robot(node, role, role)
        users[role] = DockerUser(tmp_path_factory.mktemp(role), node, dockerd)
        users[role].log_in(*logins[role])

    release = users["signer"]
    release.run("cosign", "generate-key-pair", variables=NO_PASSWORD)
    release.run("cosign", "signing-config", "create", "--out=config.json")
    release.run("cosign", "trusted-root", "create", "--out=root.json")
    signers = {"public_keys": [(release.home / "cosign.pub").read_text()]}
    limit = {"deny_severity": "critical", "grace_period": "7d"}
    import_advisories(node, osv_record(CVE, "PyPI", "flask", fixed="2.0", severity="critical"))
    apply_resource(node, "AdmissionPolicy", "production", repositories=["prod/**", "test/**"], vulnerabilities=limit)
    apply_resource(node, "AdmissionPolicy", "signed", repositories=["prod/**"], require_signature=signers)

    with client_of(node, logins["writer"]) as ci_client, client_of(node, logins["reader"]) as reader_client:
        reader_login = ":".join(logins["reader"])
        yield Pipeline(users["writer"], release, users["reader"], reader_login, ci_client, reader_client)


@pytest.fixture
def workspace(tmp_path: Path) -> Workspace:
    return Workspace(tmp_path / "containerd", REGISTRY)


@pytest.fixture
def runtimes(pipeline: Pipeline, ctr: Ctr) -> Iterator[Runtimes]:
    with empty_podman("vfs") as podman:
        yield Runtimes(podman, ctr, pipeline.reader_login, pipeline.reader.login_file)


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    """A static program that prints "started"."""
    path = tmp_path_factory.mktemp("program") / "program"
    run("cc", "-static", "-x", "c", "-o", path, "-", stdin='#include <stdio.h>\nint main(void) { puts("started"); }')
    return path.read_bytes()


def write_context(directory: Path, program: bytes) -> None:
    for name, version in (("vulnerable", "1.0"), ("clean", "3.0")):
        (directory / name).mkdir(parents=True)
        archive = layer(python_package("flask", version))
        subprocess.run(["tar", "--extract", "--gzip", "--touch"], input=archive, cwd=directory / name, check=True)
    (directory / "Dockerfile").write_text(DOCKERFILE)
    (directory / "program").write_bytes(program)
    (directory / "program").chmod(0o755)


def build_platforms(ci: DockerUser) -> list[str]:
    """Build and push each platform with a new builder, and with one of the two forms of cache. Return the logs."""
    logs = []
    for architecture, is_manifest in zip(ARCHITECTURES, ("true", "false"), strict=True):
        cache = f"type=registry,ref={REGISTRY}/prod/app:cache-{architecture}"
        options = [f"--cache-from={cache}", f"--cache-to={cache},mode=max,image-manifest={is_manifest}"]
        options += [f"--platform=linux/{architecture}", f"--tag={REGISTRY}/prod/app:{architecture}"]
        with running_buildkitd(ci.node) as buildkitd:
            builder = ci.run("docker-buildx", "create", "--driver=remote", buildkitd.address)
            command = ("docker-buildx", "build", f"--builder={builder}", "--progress=plain", "--push", "context")
            result = run_unchecked(*command, *options, cwd=ci.home, variables=ci.variables)
        assert result.returncode == 0, result.stderr
        logs.append(result.stderr)
    return logs


def test_image_is_built_with_a_cache_assembled_and_signed(
    pipeline: Pipeline, runtimes: Runtimes, program: bytes
) -> None:
    write_context(pipeline.ci.home / "context", program)
    assert [log.count(" CACHED") for log in build_platforms(pipeline.ci)] == [0, 0]
    assert [log.count(" CACHED") for log in build_platforms(pipeline.ci)] == [4, 4]
    for architecture in ARCHITECTURES:
        assert "it is not signed" in pipeline.refusal(f"prod/app:cache-{architecture}")

    platforms = [f"{REGISTRY}/prod/app:{architecture}" for architecture in ARCHITECTURES]
    assemble = ("docker-buildx", "imagetools", "create", f"--tag={REGISTRY}/prod/app:v1", *platforms)
    assert "pull-unverified" in pipeline.ci.error_of(*assemble)
    pipeline.release.run(*assemble)
    for error in runtimes.run("prod/app:v1"):
        assert "AdmissionPolicy signed: it is not signed" in error  # The message may name the pending scan first.

    pipeline.sign("prod/app:v1")
    assert pipeline.refusal("prod/app:v1") == ""
    assert runtimes.run("prod/app:v1") == ["started", "started"]


def test_docker_and_crane_push_a_blocked_image_again(pipeline: Pipeline) -> None:
    ci = pipeline.ci
    ci.import_program(f"{REGISTRY}/prod/imported:v1", "imported")
    ci.run("docker", "save", "--output=image.tar", f"{REGISTRY}/prod/imported:v1")
    for _ in range(2):
        ci.run("docker", "push", f"{REGISTRY}/prod/imported:v1")
        ci.run("crane", "push", "image.tar", f"{REGISTRY}/prod/imported:v2")
    assert BLOCKED in ci.error_of("crane", "manifest", f"{REGISTRY}/prod/imported:v2")


def test_chart_is_pushed_and_signed(pipeline: Pipeline) -> None:
    pipeline.ci.run("helm", "create", "chart")
    pipeline.ci.run("helm", "package", "chart")
    for _ in range(2):
        pipeline.ci.run("helm", "push", "chart-0.1.0.tgz", f"oci://{REGISTRY}/prod")

    pull = ("helm", "pull", f"oci://{REGISTRY}/prod/chart:0.1.0")
    assert "it is not signed" in pipeline.ci.error_of(*pull)
    pipeline.sign("prod/chart:0.1.0")
    pipeline.reader.run(*pull)


def test_model_is_pushed_and_signed(pipeline: Pipeline) -> None:
    (pipeline.ci.home / "weights").write_text("the weights")
    (pipeline.ci.home / "model.json").write_text(json.dumps({"modelfs": {"type": "layers"}}))
    options = (
        "--artifact-type=application/vnd.cncf.model.manifest.v1+json",
        "--config=model.json:application/vnd.cncf.model.config.v1+json",
        "--annotation=org.opencontainers.image.created=2026-01-01T00:00:00Z",
    )
    model = f"{REGISTRY}/prod/model:v1"
    for _ in range(2):
        pipeline.ci.run("oras", "push", *options, model, "weights:application/vnd.cncf.model.weight.v1.raw")

    assert "it is not signed" in pipeline.ci.error_of("oras", "pull", model)
    pipeline.sign("prod/model:v1")
    pipeline.reader.run("oras", "pull", model)
    assert (pipeline.reader.home / "weights").read_text() == "the weights"


def test_no_label_starts_a_vulnerable_or_unsigned_image(pipeline: Pipeline, runtimes: Runtimes, program: bytes) -> None:
    compressed = layer({"program": program, **python_package("flask", "1.0")})
    config = config_of(gzip.decompress(compressed))
    image = image_of(compressed, config=config)
    push(pipeline.ci_client, "open/app", image, "v1")
    assert runtimes.run("open/app:v1") == ["started", "started"]  # The runtimes now have the layer unpacked.

    push(pipeline.ci_client, "prod/bad", image, "v1")
    pipeline.sign("prod/bad:v1")
    assert CVE in pipeline.refusal("prod/bad:v1")
    assert all(CVE in error for error in runtimes.run("prod/bad:v1"))

    without_rootfs = to_json({**PLATFORM, "config": {"Cmd": ["/program"]}})
    for repository, labeled_config, is_admitted in (
        ("test/rootfs", config.replace(b"rootfs", b"RootFS"), False),
        ("prod/unsigned", without_rootfs, False),
        ("test/not-applicable", without_rootfs, True),
    ):
        for tag, artifact in known_artifacts(labeled_config, compressed).items():
            name = f"{repository}:{tag}"
            push(pipeline.ci_client, repository, artifact, tag)
            assert (pipeline.refusal(name) == "") == is_admitted, name
            for output in runtimes.run(name):
                assert output != "started", name
                assert (BLOCKED not in output) == is_admitted, (name, output)
    assert runtimes.run("open/app:v1") == ["started", "started"]
