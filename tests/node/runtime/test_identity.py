"""The identity file in a node's data directory."""

import json
from pathlib import Path

import pytest

from node.config.schema import ClusterConfig, Config, NodeConfig
from node.runtime.identity import DATA_FORMAT, IdentityError, NodeIdentity
from node.supervisor.handles import lock_data_directory


def test_identity_is_generated_once_and_persisted(tmp_path: Path) -> None:
    first = NodeIdentity.load_or_create(tmp_path)
    assert NodeIdentity.load_or_create(tmp_path) == first
    assert len({first.cluster_id, first.node_id, first.store_id}) == 3
    assert len(first.upload_secret) == 32
    assert [path.name for path in tmp_path.iterdir()] == ["identity"]


def test_identity_file_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    NodeIdentity.load_or_create(tmp_path)
    assert (tmp_path / "identity").stat().st_mode & 0o777 == 0o600


def test_each_data_directory_gets_its_own_identity(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    assert NodeIdentity.load_or_create(tmp_path / "a") != NodeIdentity.load_or_create(tmp_path / "b")


def test_temporary_file_left_by_a_crash_is_replaced(tmp_path: Path) -> None:
    (tmp_path / "identity.new").write_bytes(b"half")
    NodeIdentity.load_or_create(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["identity"]


@pytest.mark.parametrize("name", ["wal", "state"])
def test_missing_identity_with_existing_data_is_rejected(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    with pytest.raises(IdentityError, match="restore the file from a backup"):
        NodeIdentity.load_or_create(tmp_path)


def test_blobs_on_an_empty_volume_are_rejected_with_advice_to_mount_the_original(tmp_path: Path) -> None:
    (tmp_path / "blobs").mkdir()
    with pytest.raises(IdentityError, match="mount the original volume"):
        NodeIdentity.load_or_create(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["blobs"]


@pytest.mark.parametrize("content", [b"", b"{}", b"\xff", b"[1]", b'{"format":3,"cluster_id":"x"}'])
def test_corrupt_identity_file_is_rejected(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "identity").write_bytes(content)
    with pytest.raises(IdentityError, match="is corrupt"):
        NodeIdentity.load_or_create(tmp_path)


def test_newer_identity_format_is_rejected(tmp_path: Path) -> None:
    NodeIdentity.load_or_create(tmp_path)
    path = tmp_path / "identity"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": DATA_FORMAT + 1, "more": True}))
    with pytest.raises(IdentityError, match="upgrade Meridian"):
        NodeIdentity.load_or_create(tmp_path)


@pytest.mark.parametrize("name", ["identity", "next/identity", "restoring/identity"])
def test_older_format_is_refused_before_the_directory_is_locked(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps({"format": DATA_FORMAT - 1}))
    before = set(tmp_path.rglob("*"))

    with pytest.raises(IdentityError, match=r"too old .* `meridian admin convert"), lock_data_directory(tmp_path):
        pass
    assert set(tmp_path.rglob("*")) == before


CLUSTER, OTHER = "c" * 32, "d" * 32


def test_member_identity_stores_the_cluster_id_and_name(tmp_path: Path) -> None:
    first = NodeIdentity.load_or_create(tmp_path, cluster_id=CLUSTER, member="eu-1")
    assert (first.cluster_id, first.member) == (CLUSTER, "eu-1")
    assert NodeIdentity.load_or_create(tmp_path, cluster_id=CLUSTER, member="eu-1") == first


def test_configuration_selects_standalone_or_member_identity(tmp_path: Path) -> None:
    standalone = Config(node=NodeConfig(name="eu-1", data_dir=str(tmp_path / "a")))
    members = Config(
        node=NodeConfig(name="eu-1", data_dir=str(tmp_path / "b")),
        cluster=ClusterConfig(id=CLUSTER, members=("eu-1=127.0.0.1:1",)),
    )
    for directory in "ab":
        (tmp_path / directory).mkdir()
    assert NodeIdentity.from_config(standalone).member == ""
    assert (NodeIdentity.from_config(members).cluster_id, NodeIdentity.from_config(members).member) == (CLUSTER, "eu-1")


@pytest.mark.parametrize(
    ("before", "now", "advice"),
    [
        (("", ""), (CLUSTER, "eu-1"), r"belongs to a standalone node.*remove \[cluster\]"),
        ((CLUSTER, "eu-1"), ("", ""), r"has no \[cluster\] section: restore it"),
        ((CLUSTER, "eu-1"), (OTHER, "eu-1"), "its own data directory"),
        ((CLUSTER, "eu-1"), (CLUSTER, "us-1"), "belongs to member eu-1 of cluster c.*its own data directory"),
    ],
)
def test_data_directory_of_another_node_is_rejected(
    tmp_path: Path, before: tuple[str, str], now: tuple[str, str], advice: str
) -> None:
    NodeIdentity.load_or_create(tmp_path, cluster_id=before[0], member=before[1])
    with pytest.raises(IdentityError, match=advice):
        NodeIdentity.load_or_create(tmp_path, cluster_id=now[0], member=now[1])
