"""A real buildkitd, driven by buildx with the file that `docker login` wrote."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from tests.support.deploy.docker import REGISTRY, Daemon, DockerUser, running_buildkitd
from tests.support.deploy.docker_hub import ARCHITECTURES, publish_official_image
from tests.support.distribution.origin import Origin

pytestmark = pytest.mark.timeout(300)

PLATFORMS = [f"linux/{architecture}" for architecture in ARCHITECTURES]


@pytest.fixture
def buildkitd(node: NodeProcess) -> Iterator[Daemon]:
    with running_buildkitd(node) as buildkitd:
        yield buildkitd


def prepare_build(user: DockerUser, buildkitd: Daemon, base: str) -> tuple[str, ...]:
    """Write a context that adds the file /app to `base`, and return the command that builds it for PLATFORMS."""
    context = user.home / "context"
    context.mkdir(exist_ok=True)
    (context / "Dockerfile").write_text(f"FROM {base}\nCOPY app /\n")
    (context / "app").write_text("the application")
    builder = user.run("docker-buildx", "create", "--driver=remote", buildkitd.address)
    return ("docker-buildx", "build", f"--builder={builder}", f"--platform={','.join(PLATFORMS)}", "context")


def inspect(user: DockerUser, image: str, field: str) -> Any:
    return json.loads(user.run("docker-buildx", "imagetools", "inspect", f"--format={{{{json .{field}}}}}", image))


def read_file(user: DockerUser, image: str, platform: str, name: str) -> str:
    user.run("crane", "export", f"--platform={platform}", image, "files.tar")
    return user.run("tar", "--extract", "--to-stdout", "--file=files.tar", name)


@pytest.mark.parametrize(
    ("name", "base"), [("mirrored", "mirrored"), ("prefixed", f"{REGISTRY}/dockerhub/library/prefixed")]
)
def test_from_goes_through_the_cache_only_with_a_login(
    hub: Origin, buildkitd: Daemon, ci: DockerUser, anonymous: DockerUser, name: str, base: str
) -> None:
    index = publish_official_image(hub, name)
    assert "failed to resolve source metadata" in anonymous.error_of(*prepare_build(anonymous, buildkitd, base))

    ci.run(*prepare_build(ci, buildkitd, base), "--output=type=local,dest=result")
    for architecture, image in zip(ARCHITECTURES, index.children, strict=True):
        assert (ci.home / f"result/linux_{architecture}/base").read_text() == f"{name}/{architecture}"
        assert hub.proxy.count("GET", digest_of(image.blobs[1])) == 1


def test_two_platforms_are_pushed_with_provenance(hub: Origin, buildkitd: Daemon, ci: DockerUser) -> None:
    base = publish_official_image(hub, "base")
    image = f"{REGISTRY}/team/app:v1"
    build = prepare_build(ci, buildkitd, f"{REGISTRY}/dockerhub/library/base")
    ci.run(*build, "--provenance=mode=max", "--push", f"--tag={image}")

    provenance = inspect(ci, image, "Provenance")
    assert sorted(provenance) == PLATFORMS
    for platform, architecture in zip(PLATFORMS, ARCHITECTURES, strict=True):
        (dependency,) = provenance[platform]["SLSA"]["buildDefinition"]["resolvedDependencies"]
        assert f"sha256:{dependency['digest']['sha256']}" == base.digest
        assert read_file(ci, image, platform, "base") == f"base/{architecture}"
        assert read_file(ci, image, platform, "app") == "the application"
    ci.run("docker", "pull", image)


@pytest.mark.parametrize("image_manifest", ["true", "false"], ids=["image_manifest", "index_of_blobs"])
def test_new_builder_reuses_the_registry_cache(
    node: NodeProcess, hub: Origin, ci: DockerUser, image_manifest: str
) -> None:
    """A layer that is built again has another digest, because its file has another modification time."""
    name = f"cached-{image_manifest}"
    publish_official_image(hub, name)
    repository = f"{REGISTRY}/team/{name}"
    cache = f"type=registry,ref={repository}:cache"

    def layers_from_new_builder(tag: str, *options: str) -> list[list[str]]:
        with running_buildkitd(node) as buildkitd:
            ci.run(*prepare_build(ci, buildkitd, name), "--push", f"--tag={repository}:{tag}", *options)
        configs = inspect(ci, f"{repository}:{tag}", "Image")
        return [configs[platform]["rootfs"]["diff_ids"] for platform in PLATFORMS]

    exported = layers_from_new_builder("v1", f"--cache-to={cache},mode=max,image-manifest={image_manifest}")
    assert layers_from_new_builder("v2", f"--cache-from={cache}") == exported
    assert layers_from_new_builder("v3") != exported
