"""Runs skopeo against a single node and against three regions."""

import gzip
import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, digest_of
from tests.clients.inspection import RegistryInspector
from tests.clients.layouts import DOCKER_LIST, DOCKER_MANIFEST, Layout, children_of, encode_json, layer, only_digest
from tests.clients.security import Security
from tests.clients.workspace import Workspace
from tests.support.cli import meridian, succeeds
from tests.support.management import document
from tests.support.regions import AP, EU, IsolatedRegions
from tests.support.waiting import eventually

NO_TLS_VERIFY = ("--src-tls-verify=false", "--dest-tls-verify=false")
FILTERED_REPOSITORY = "platforms/app"


@pytest.fixture
def target(workspace: Workspace, repository: str) -> str:
    return f"docker://{workspace.registry}/{repository}"


def copy(workspace: Workspace, source: str, destination: str, *options: str) -> str:
    """Copy an image and return skopeo's debug log."""
    result = workspace.run_unchecked("skopeo", "--debug", "copy", *NO_TLS_VERIFY, *options, source, destination)
    assert result.returncode == 0, result.stderr
    return result.stderr


def test_pulled_image_is_identical_to_pushed_image(
    workspace: Workspace, images: Layout, inspector: RegistryInspector, repository: str, target: str, tmp_path: Path
) -> None:
    digest = images.tags["single"]["digest"]
    workspace.log_in("skopeo")
    copy(workspace, f"oci:{images.directory}:single", f"{target}:v1")
    assert inspector.tree(repository, "v1") == images.tree(digest)

    copy(workspace, f"{target}:v1", f"oci:{tmp_path}/back:v1")
    assert only_digest(tmp_path / "back") == digest
    assert Layout(tmp_path / "back").tree(digest) == images.tree(digest)


def test_pulled_index_is_identical_for_all_platforms(
    workspace: Workspace, images: Layout, inspector: RegistryInspector, repository: str, target: str, tmp_path: Path
) -> None:
    digest = images.tags["multi"]["digest"]
    copy(workspace, f"oci:{images.directory}:multi", f"{target}:v1", "--all")
    assert inspector.tree(repository, "v1") == images.tree(digest)

    copy(workspace, f"{target}@{digest}", f"oci:{tmp_path}/back:v1", "--all")
    assert Layout(tmp_path / "back").tree(digest) == images.tree(digest)

    copy(workspace, f"{target}:v1", f"dir:{tmp_path}/arm", "--override-arch=arm64")
    assert b"arm64" in b"".join(
        path.read_bytes() for path in (tmp_path / "arm").iterdir() if path.stat().st_size < 4096
    )


@pytest.mark.slow
def test_conversion_to_docker_schema_2_and_back(
    workspace: Workspace, images: Layout, inspector: RegistryInspector, repository: str, target: str
) -> None:
    copy(workspace, f"oci:{images.directory}:multi", f"{target}:docker", "--all", "--format=v2s2")
    listed = inspector.request("GET", f"{repository}/manifests/docker")
    assert listed.headers["Content-Type"] == DOCKER_LIST
    assert {child["mediaType"] for child in listed.json()["manifests"]} == {DOCKER_MANIFEST}
    inspector.tree(repository, "docker")

    copy(workspace, f"{target}:docker", f"{target}:oci", "--all", "--format=oci")
    restored = set(inspector.tree(repository, "oci"))
    layers = {digest for digest, content in images.tree(images.tags["multi"]["digest"]).items() if content[:1] != b"{"}
    assert layers <= restored


def test_copy_between_repositories_mounts_layers(
    workspace: Workspace, images: Layout, inspector: RegistryInspector, repository: str, target: str
) -> None:
    copy(workspace, f"oci:{images.directory}:multi", f"{target}:v1", "--all")
    log = copy(workspace, f"{target}:v1", f"{target}-copy/nested:v1", "--all")
    # Each of the two images has four layers, one of which is shared. skopeo finds the other locations of a layer in its
    # own cache, which other processes on the machine also use and may have locked. The number of mount attempts can
    # therefore vary, so check that every attempt succeeds.
    attempted, mounted = log.count("Trying to mount"), log.count("... mount OK")
    assert 4 <= mounted == attempted, [line for line in log.splitlines() if "mount" in line.lower()]
    assert inspector.tree(f"{repository}-copy/nested", "v1") == inspector.tree(repository, "v1")


@pytest.mark.slow
def test_inspect_list_and_delete(
    workspace: Workspace, images: Layout, inspector: RegistryInspector, repository: str, target: str
) -> None:
    for tag in ("v2", "v1", "latest"):
        copy(workspace, f"oci:{images.directory}:single", f"{target}:{tag}")
    digest = images.tags["single"]["digest"]
    assert workspace.run("skopeo", "inspect", "--tls-verify=false", "--format={{.Digest}}", f"{target}:v1") == digest
    raw = workspace.run("skopeo", "inspect", "--tls-verify=false", "--raw", f"{target}:v1")
    assert raw.encode() == images.content(digest)
    assert '"seed": "single"' in workspace.run("skopeo", "inspect", "--tls-verify=false", "--config", f"{target}:v1")

    listing = workspace.run("skopeo", "list-tags", "--tls-verify=false", target)
    assert all(f'"{tag}"' in listing for tag in ("latest", "v1", "v2"))

    workspace.run("skopeo", "delete", "--tls-verify=false", f"{target}:v1")
    assert not inspector.exists(f"{repository}/manifests/{digest}")
    assert inspector.tags(repository) == []
    assert workspace.run_unchecked("skopeo", "inspect", "--tls-verify=false", f"{target}:v1").returncode != 0


@pytest.mark.slow
def test_sync_copies_whole_repository(
    workspace: Workspace, images: Layout, inspector: RegistryInspector, repository: str, target: str
) -> None:
    copy(workspace, f"oci:{images.directory}:single", f"{target}:one")
    copy(workspace, f"oci:{images.directory}:multi", f"{target}:two", "--all")
    source, destination = target.removeprefix("docker://"), f"{workspace.registry}/mirror"
    workspace.run("skopeo", "sync", *NO_TLS_VERIFY, "--all", "--src=docker", "--dest=docker", source, destination)
    name = f"mirror/{repository.rsplit('/', 1)[-1]}"
    assert inspector.tree(name, "one") == images.tree(images.tags["single"]["digest"])
    assert inspector.tree(name, "two") == images.tree(images.tags["multi"]["digest"])


@pytest.mark.slow
def test_layer_with_urls_is_neither_required_nor_fetched(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str, tmp_path: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        layout = Layout(tmp_path / "image")
        manifest = json.loads(layout.content(layout.add_image(seed="single")["digest"]))
        external = manifest["layers"][2]
        external["urls"] = [f"http://127.0.0.1:{listener.getsockname()[1]}/layer"]
        digest = layout.tag("v1", layout.add_blob(encode_json(manifest), IMAGE_MANIFEST))

        copy(workspace, f"oci:{layout.directory}:v1", f"{target}:v1")
        assert inspector.digest(repository, "v1") == digest
        assert inspector.request("GET", f"{repository}/blobs/{external['digest']}").status_code == 404
        copy(workspace, f"{target}:v1", f"oci:{tmp_path}/back:v1")
        assert only_digest(tmp_path / "back") == digest

        listener.setblocking(False)
        with pytest.raises(BlockingIOError):  # A connection would be waiting, even if its client had closed it.
            listener.accept()


@pytest.mark.slow
def test_encrypted_layer_is_stored_without_its_plaintext(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str, tmp_path: Path
) -> None:
    key, public, private = rsa.generate_private_key(65537, 2048), tmp_path / "public.pem", tmp_path / "private.pem"
    public.write_bytes(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    private.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    layout, plain = Layout(tmp_path / "image"), layer({"secret.txt": b"confidential"})
    layout.tag("v1", layout.add_image(layers=[plain]))

    copy(workspace, f"oci:{layout.directory}:v1", f"{target}:v1", f"--encryption-key=jwe:{public}")
    stored = inspector.tree(repository, "v1")
    manifest = json.loads(stored[inspector.digest(repository, "v1")])
    (encrypted,) = manifest["layers"]
    assert encrypted["mediaType"].endswith("+encrypted")
    assert not inspector.exists(f"{repository}/blobs/{digest_of(plain.content)}")
    assert not [content for content in stored.values() if b"confidential" in content or plain.content in content]
    with pytest.raises(gzip.BadGzipFile):
        gzip.decompress(stored[encrypted["digest"]])
    assert b"/bin/app" in stored[manifest["config"]["digest"]]  # The config is not encrypted.

    copy(workspace, f"{target}:v1", f"oci:{tmp_path}/back:v1", f"--decryption-key={private}")
    assert plain.content in Layout(tmp_path / "back").tree(only_digest(tmp_path / "back")).values()


@pytest.fixture
def only_amd64_in_ap(regions: IsolatedRegions) -> Iterator[None]:
    """The rules for one repository. They are removed afterwards, because other tests share the cluster."""
    spec = {"repositories": [FILTERED_REPOSITORY], "regions": ["ap"], "platforms": ["linux/amd64"]}
    second_copies = {"repositories": [FILTERED_REPOSITORY], "copies": 2}  # The test cluster makes none by default.
    regions.nodes[EU].apply(
        document("ReplicationRule", "platforms", spec), document("DurabilityRule", "platforms", second_copies)
    )
    yield
    for kind in ("ReplicationRule", "DurabilityRule"):
        regions.nodes[EU].api(f"/resources/{kind}/platforms", method="DELETE").raise_for_status()


@pytest.mark.slow
@pytest.mark.usefixtures("only_amd64_in_ap")
def test_region_stores_one_platform_and_serves_the_other_on_demand(
    regions: IsolatedRegions, regions_security: Security, tmp_path: Path
) -> None:
    eu = regions.nodes[EU]
    ap = regions.nodes[AP]
    skopeo = Workspace(tmp_path / "home", "127.0.0.1:1", security=regions_security)
    credentials = ":".join(regions_security.robot)
    copy_all = ("skopeo", "copy", "--all", *NO_TLS_VERIFY)

    images = Layout(tmp_path / "images")
    children = []
    for architecture in ("amd64", "arm64"):  # No other test may have brought these layers to a region.
        layers = [layer({"shared": b"platforms"}), layer({"platforms": architecture.encode()})]
        platform = {"architecture": architecture, "os": "linux"}
        children.append(images.add_image(architecture, seed="platforms", layers=layers) | {"platform": platform})
    digest = images.tag("v1", images.add_blob(build_index(children), IMAGE_INDEX))
    amd, arm = (set(children_of(images.content(child))) for child in children_of(images.content(digest)))
    skopeo.run(
        *copy_all,
        "--dest-creds",
        credentials,
        f"oci:{images.directory}:v1",
        f"docker://{eu.address}/{FILTERED_REPOSITORY}:v1",
    )

    def regions_with(blob: str) -> set[str]:
        members = eu.api(f"/replication/blobs/{blob}").raise_for_status().json()["members"]
        return {member["region"] for member in members if member["state"] == "present"}

    def reporting_regions() -> set[str]:
        events = eu.api(f"/events?types=image.replicated&repositories={FILTERED_REPOSITORY}").raise_for_status().json()
        return {event["region"] for event in events["items"]}

    def wait_for_ap(*options: str) -> str:
        result = meridian(
            "image", "replicate", f"{FILTERED_REPOSITORY}:v1", "--region", "ap", *options, cwd=eu.directory
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    assert "is complete for linux/amd64" in wait_for_ap("--no-fetch")
    eventually(lambda: "ap" in reporting_regions())
    eventually(lambda: all(len(regions_with(blob)) >= 2 for blob in arm))
    assert all("ap" in regions_with(blob) for blob in amd)
    assert all(regions_with(blob) == {"eu", "us"} for blob in arm - amd)

    pulled = tmp_path / "pulled"
    skopeo.run(
        *copy_all, "--src-creds", credentials, f"docker://{ap.address}/{FILTERED_REPOSITORY}:v1", f"oci:{pulled}:v1"
    )
    assert only_digest(pulled) == digest
    assert Layout(pulled).tree(digest) == images.tree(digest)

    assert "is complete: " in wait_for_ap("--all-platforms", "--no-fetch")


def test_deleting_an_index_makes_room_in_a_quota_and_can_be_undone(
    regions: IsolatedRegions, regions_security: Security, images: Layout, tmp_path: Path
) -> None:
    eu = regions.nodes[EU]
    skopeo = Workspace(tmp_path / "home", eu.address, security=regions_security)
    target = f"docker://{eu.address}/limited/app"
    eu.apply(document("Quota", "limited", {"max_bytes": "7MiB"}))  # Each platform has 3 MB.

    copy(skopeo, f"oci:{images.directory}:multi", f"{target}:v1", "--all")
    next_push = ("skopeo", "copy", *NO_TLS_VERIFY, f"oci:{images.directory}:single", f"{target}:v2")
    assert "meridian image delete" in skopeo.run_unchecked(*next_push).stderr

    deleted = json.loads(succeeds(eu.directory, "image", "delete", "limited/app:v1", "--yes", "--json"))
    skopeo.run(*next_push)

    _, *undo = deleted["undo"].split()
    succeeds(eu.directory, *undo)  # This takes the project above its quota.

    digest = images.tags["multi"]["digest"]
    copy(skopeo, f"{target}:v1", f"oci:{tmp_path}/back:v1", "--all")
    assert Layout(tmp_path / "back").tree(digest) == images.tree(digest)
