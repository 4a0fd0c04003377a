"""Runs the ORAS CLI against a single node and against three regions."""

import json
import os

import pytest

from chaos.harness.images import digest_of
from tests.clients.inspection import RegistryInspector
from tests.clients.layouts import Layout
from tests.clients.workspace import Workspace
from tests.support.content import noise

PLAIN_HTTP = "--plain-http"
# The artifact with 1,001 files has this many distinct blobs. It is small by default, because each blob is an upload.
DISTINCT_FILES = int(os.environ.get("MERIDIAN_DISTINCT_FILES", "10"))
ARTIFACT_TYPE = "application/vnd.example.report"


@pytest.fixture
def target(workspace: Workspace, repository: str) -> str:
    return f"{workspace.registry}/{repository}"


@pytest.fixture
def login(workspace: Workspace) -> None:
    assert "Login Succeeded" in workspace.log_in("oras")


@pytest.fixture
def artifact(workspace: Workspace, target: str) -> dict[str, bytes]:
    """The names and contents of two files that have been pushed, with annotations, as the artifact `v1`."""
    files = {"data.bin": noise(2_000_000, "oras"), "notes.txt": b"some notes\n"}
    for name, content in files.items():
        (workspace.directory / name).write_bytes(content)
    names = [f"{name}:application/octet-stream" for name in files]
    annotations = ("--annotation=org.example.kind=test", "--annotation=org.example.text=déjà vu")
    workspace.run("oras", "push", PLAIN_HTTP, f"--artifact-type={ARTIFACT_TYPE}", *annotations, f"{target}:v1", *names)
    return files


@pytest.mark.usefixtures("login")
def test_push_and_pull(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str, artifact: dict[str, bytes]
) -> None:
    manifest = json.loads(workspace.run("oras", "manifest", "fetch", PLAIN_HTTP, f"{target}:v1"))
    assert manifest["artifactType"] == ARTIFACT_TYPE
    assert manifest["annotations"]["org.example.text"] == "déjà vu"
    workspace.run("oras", "pull", PLAIN_HTTP, f"{target}:v1", "--output=back")
    assert {name: (workspace.directory / "back" / name).read_bytes() for name in artifact} == artifact
    assert workspace.run("oras", "resolve", PLAIN_HTTP, f"{target}:v1") == inspector.digest(repository, "v1")


@pytest.mark.slow
def test_push_and_pull_of_more_than_a_thousand_files(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str
) -> None:
    files = {f"file-{n:04}.txt": b"%d\n" % (n % DISTINCT_FILES) for n in range(1001)}
    for name, content in files.items():
        (workspace.directory / name).write_bytes(content)
    workspace.run("oras", "push", PLAIN_HTTP, f"{target}:v1", *files)
    assert len(inspector.request("GET", f"{repository}/manifests/v1").json()["layers"]) == len(files)
    workspace.run("oras", "pull", PLAIN_HTTP, f"{target}:v1", "--output=back")
    assert {file.name: file.read_bytes() for file in (workspace.directory / "back").iterdir()} == files


@pytest.mark.slow
def test_attach_with_large_annotations(workspace: Workspace, target: str, artifact: dict[str, bytes]) -> None:
    annotations = {f"org.example.part{n}": noise(30_000, n).hex() for n in range(4)}  # 240 kB in all.
    (workspace.directory / "annotations.json").write_text(json.dumps({"$manifest": annotations}))
    options = (f"--artifact-type={ARTIFACT_TYPE}", "--annotation-file=annotations.json")
    workspace.run("oras", "attach", PLAIN_HTTP, *options, f"{target}:v1", "notes.txt")
    discover = ("oras", "discover", PLAIN_HTTP, "--distribution-spec=v1.1-referrers-api", "--format=json")
    (referrer,) = json.loads(workspace.run(*discover, f"{target}:v1"))["referrers"]
    assert annotations.items() <= referrer["annotations"].items()


def test_attach_and_discover(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str, artifact: dict[str, bytes]
) -> None:
    for kind in ("signature", "sbom"):
        (workspace.directory / kind).write_text(kind)
        options = (f"--artifact-type=application/vnd.example.{kind}", f"--annotation=kind={kind}")
        workspace.run("oras", "attach", PLAIN_HTTP, *options, f"{target}:v1", f"{kind}:text/plain")

    discover = ("oras", "discover", PLAIN_HTTP, "--distribution-spec=v1.1-referrers-api", "--format=json")
    referrers = json.loads(workspace.run(*discover, f"{target}:v1"))["referrers"]
    assert {entry["artifactType"].rsplit(".", 1)[-1]: entry["annotations"]["kind"] for entry in referrers} == {
        "signature": "signature",
        "sbom": "sbom",
    }
    filtered = workspace.run(*discover, "--artifact-type=application/vnd.example.sbom", f"{target}:v1")
    sboms = json.loads(filtered)["referrers"]
    assert [entry["artifactType"] for entry in sboms] == ["application/vnd.example.sbom"]
    assert inspector.tags(repository) == ["v1"], "oras created a fallback tag despite the referrers API"

    workspace.run(
        "oras", "cp", "--recursive", "--from-plain-http", "--to-plain-http", f"{target}:v1", f"{target}/copy:v1"
    )
    copied = json.loads(workspace.run(*discover, f"{target}/copy:v1"))["referrers"]
    assert {entry["digest"] for entry in copied} == {entry["digest"] for entry in referrers}

    workspace.run("oras", "manifest", "delete", PLAIN_HTTP, "--force", f"{target}@{sboms[0]['digest']}")
    remaining = json.loads(workspace.run(*discover, f"{target}:v1"))["referrers"]
    assert {entry["digest"] for entry in remaining} == {entry["digest"] for entry in referrers} - {sboms[0]["digest"]}


@pytest.mark.slow
def test_tag_list_copy_and_delete(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str, artifact: dict[str, bytes]
) -> None:
    workspace.run("oras", "tag", PLAIN_HTTP, f"{target}:v1", "v2", "latest")
    assert workspace.run("oras", "repo", "tags", PLAIN_HTTP, target).splitlines() == ["latest", "v1", "v2"]
    listed = workspace.run("oras", "repo", "ls", PLAIN_HTTP, f"{workspace.registry}/clients").splitlines()
    assert repository.removeprefix("clients/") in listed
    workspace.run("oras", "cp", "--from-plain-http", "--to-plain-http", f"{target}:v2", f"{target}-copy:v9")
    assert inspector.tree(f"{repository}-copy", "v9") == inspector.tree(repository, "v1")
    workspace.run("oras", "manifest", "delete", PLAIN_HTTP, "--force", f"{target}:latest")
    assert inspector.tags(repository) == []


@pytest.mark.slow
def test_blob_push_fetch_and_delete(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str
) -> None:
    content = noise(300_000, "blob")
    digest = digest_of(content)
    (workspace.directory / "blob").write_bytes(content)
    workspace.run("oras", "blob", "push", PLAIN_HTTP, target, "blob")
    workspace.run("oras", "blob", "fetch", PLAIN_HTTP, "--output=fetched", f"{target}@{digest}")
    assert (workspace.directory / "fetched").read_bytes() == content
    workspace.run("oras", "blob", "delete", PLAIN_HTTP, "--force", f"{target}@{digest}")
    assert not inspector.exists(f"{repository}/blobs/{digest}")


@pytest.mark.slow
def test_push_and_fetch_manifests_and_indexes(
    workspace: Workspace, inspector: RegistryInspector, images: Layout, repository: str, target: str
) -> None:
    source = ("--from-oci-layout", f"{images.directory}:multi")
    workspace.run("oras", "cp", *source, "--to-plain-http", f"{target}:multi")
    digest = images.tags["multi"]["digest"]
    assert inspector.tree(repository, "multi") == images.tree(digest)
    child = ("--descriptor", "--platform=linux/arm64", f"{target}:multi")
    descriptor = json.loads(workspace.run("oras", "manifest", "fetch", PLAIN_HTTP, *child))
    workspace.run("oras", "manifest", "index", "create", PLAIN_HTTP, f"{target}:joined", descriptor["digest"])
    index = inspector.request("GET", f"{repository}/manifests/joined").json()
    assert [entry["digest"] for entry in index["manifests"]] == [descriptor["digest"]]
    (workspace.directory / "manifest.json").write_bytes(images.content(digest))
    workspace.run("oras", "manifest", "push", PLAIN_HTTP, f"{target}:again", "manifest.json")
    assert inspector.digest(repository, "again") == digest


@pytest.mark.slow
def test_backup_and_restore(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str, artifact: dict[str, bytes]
) -> None:
    workspace.run("oras", "backup", PLAIN_HTTP, "--output=saved", f"{target}:v1")
    workspace.run("oras", "restore", PLAIN_HTTP, "--input=saved", f"{target}/restored:v1")
    assert inspector.tree(f"{repository}/restored", "v1") == inspector.tree(repository, "v1")
