"""A real dockerd as a client of the registry and of the cache, and other clients with its login file."""

from __future__ import annotations

import base64

import pytest

from chaos.harness.access import create_robot, create_user
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from tests.support.deploy.containers import private_podman
from tests.support.deploy.docker import REGISTRY, DockerUser
from tests.support.deploy.docker_hub import publish_official_image
from tests.support.distribution.origin import Origin

pytestmark = pytest.mark.timeout(300)


def push_new_image(user: DockerUser, image: str) -> str:
    """Push an image and remove it from dockerd. Return its id."""
    image_id = user.import_program(image, image)
    user.run("docker", "push", image)
    user.run("docker", "image", "rm", image)
    return image_id


def log_in_to_docker_hub(user: DockerUser, secret: str) -> None:
    """Write the entry that `docker login` writes for Docker Hub."""
    entry = {"auth": base64.b64encode(f"hub-user:{secret}".encode()).decode()}
    user.write_logins({"https://index.docker.io/v1/": entry})


def test_robot_pushes_and_pulls_and_anonymous_client_does_neither(ci: DockerUser, anonymous: DockerUser) -> None:
    image = f"{REGISTRY}/team/app:v1"
    image_id = push_new_image(ci, image)
    assert "unauthorized" in anonymous.error_of("docker", "pull", image)

    assert "Pull complete" in ci.run("docker", "pull", image)
    assert ci.image_id(image) == image_id
    assert "unauthorized" in anonymous.error_of("docker", "push", image)


def test_login_with_a_wrong_secret_fails(anonymous: DockerUser, robot: tuple[str, str]) -> None:
    login = ("docker", "login", f"--username={robot[0]}", "--password-stdin", REGISTRY)
    assert "unauthorized" in anonymous.error_of(*login, stdin="wrong").lower()
    assert not anonymous.login_file.exists()


def test_user_logs_in_with_a_password(node: NodeProcess, anonymous: DockerUser) -> None:
    anonymous.log_in(*create_user(node, "alice", "writer", ["alice/**"]))
    image = f"{REGISTRY}/alice/app:v1"
    image_id = push_new_image(anonymous, image)
    anonymous.run("docker", "pull", image)
    assert anonymous.image_id(image) == image_id


def test_push_to_a_second_repository_mounts_the_layer(ci: DockerUser) -> None:
    source, target = f"{REGISTRY}/team/source:v1", f"{REGISTRY}/team/target:v1"
    image_id = ci.import_program(source, "mounted")
    assert "Pushed" in ci.run("docker", "push", source)
    ci.run("docker", "tag", source, target)
    assert "Mounted from team/source" in ci.run("docker", "push", target)

    ci.run("docker", "image", "rm", source, target)
    assert "Pull complete" in ci.run("docker", "pull", target)
    assert ci.image_id(target) == image_id


def test_layer_of_a_repository_that_the_robot_cannot_read_is_uploaded(
    node: NodeProcess, ci: DockerUser, anonymous: DockerUser
) -> None:
    source, target = f"{REGISTRY}/team/private:v1", f"{REGISTRY}/other/copy:v1"
    ci.import_program(source, "private")
    ci.run("docker", "push", source)
    ci.run("docker", "tag", source, target)

    anonymous.log_in(*create_robot(node, "other", "writer", ["other/**"]))
    output = anonymous.run("docker", "push", target)
    assert "Pushed" in output
    assert "Mounted" not in output


def test_docker_prints_the_reason_for_a_refused_push(node: NodeProcess, ci: DockerUser) -> None:
    node.apply({"kind": "TagRule", "name": "releases", "spec": {"repositories": ["team/release"], "immutable": ["*"]}})
    image = f"{REGISTRY}/team/release:v1"
    push_new_image(ci, image)
    ci.import_program(image, "another build")
    assert "tag team/release:v1 is immutable" in ci.error_of("docker", "push", image)


def test_login_file_works_with_skopeo(ci: DockerUser, anonymous: DockerUser) -> None:
    source, copy = f"{REGISTRY}/team/skopeo:v1", f"{REGISTRY}/team/skopeo-copy:v1"
    image_id = push_new_image(ci, source)
    assert "unauthorized" in anonymous.error_of("skopeo", "inspect", f"docker://{source}").lower()

    ci.run("skopeo", "copy", f"docker://{source}", f"docker://{copy}")
    ci.run("docker", "pull", copy)
    assert ci.image_id(copy) == image_id


def test_login_file_works_with_podman(ci: DockerUser, anonymous: DockerUser) -> None:
    source, copy = f"{REGISTRY}/team/podman:v1", f"{REGISTRY}/team/podman-copy:v1"
    image_id = push_new_image(ci, source)
    anonymous.write_logins({})  # Podman requires the file if DOCKER_CONFIG is set.
    with private_podman() as podman:
        assert "unauthorized" in anonymous.error_of("podman", "pull", source, variables=podman.variables).lower()
        assert "sha256:" + ci.run("podman", "pull", "--quiet", source, variables=podman.variables) == image_id
        ci.run("podman", "push", source, copy, variables=podman.variables)
    ci.run("docker", "pull", copy)
    assert ci.image_id(copy) == image_id


@pytest.mark.parametrize("hub_secret", ["", "password", "dckr_pat_example"])
def test_mirror_serves_a_public_image_whatever_the_login_to_docker_hub(
    hub: Origin, anonymous: DockerUser, hub_secret: str
) -> None:
    name = f"public-{hub_secret or 'anonymous'}"
    arm64 = publish_official_image(hub, name).children[1]
    config, layer = map(digest_of, arm64.blobs)
    if hub_secret:
        log_in_to_docker_hub(anonymous, hub_secret)

    for _ in range(2):
        assert "Pull complete" in anonymous.run("docker", "pull", "--platform=linux/arm64", name)
        assert anonymous.image_id(name) == config
        anonymous.run("docker", "image", "rm", name)
    assert hub.proxy.count("GET", layer) == 1


def test_login_to_docker_hub_gives_no_access_to_the_mirror(hub: Origin, anonymous: DockerUser) -> None:
    """This is also the control of the test above: a pull fails if dockerd falls back to Docker Hub."""
    publish_official_image(hub, "restricted")
    log_in_to_docker_hub(anonymous, "password")
    assert "registry-1.docker.io" in anonymous.error_of("docker", "pull", "restricted")
    assert "Attempting next endpoint for pull" in anonymous.dockerd.log_file.read_text()
    assert hub.proxy.count("GET", "restricted") == 0
    anonymous.node.wait_for("mirror_client_refused")


def test_robot_pulls_through_the_cache_by_its_prefix(hub: Origin, ci: DockerUser) -> None:
    amd64 = publish_official_image(hub, "prefixed").children[0]
    image = f"{REGISTRY}/dockerhub/library/prefixed"
    ci.run("docker", "pull", "--platform=linux/amd64", image)
    assert ci.image_id(image) == digest_of(amd64.blobs[0])
