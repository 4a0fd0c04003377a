"""The conversion of configuration files."""

import os

import pytest

from consensus.model.members import EtcdTarget, Member, Membership
from node.config.loader import ConfigError, load
from node.features.operations.convert.config_file import OldConfig
from node.features.operations.convert.report import ConversionRefused

MEMBER = """\
# The first member.
[node]
name = "eu"

[cluster]
id = "0123456789abcdef0123456789abcdef"
members = ["eu=eu.example.com:5200", "us=us.example.com:5200"]
ca_key = "ca.key"

[gc]
grace_seconds = "2h"
"""


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "meridian.toml"
    path.write_text(MEMBER)
    return path


def convert(path, member, membership=None, environ=None):
    old = OldConfig(path, environ or {})
    edits = old.edits(member, membership)
    config = old.check(edits)
    old.save(edits)
    return config


def test_member_keeps_its_comments_old_defaults_role_and_etcd(path):
    members = (Member("eu", "1"), Member("us", "2"), Member("ap", "3", peer_address="ap.example.com:5300"))
    membership = Membership("id", 1, members, etcd=EtcdTarget("0" * 16, ("http://etcd.example.com:2379",), "/m"))
    with pytest.raises(ConfigError, match="meridian admin convert"):
        load(path, {})

    config = convert(path, "eu", membership)

    assert config == load(path, {})
    assert (config.cluster.address, config.cluster.role) == ("eu.example.com:5200", "learner")
    assert config.cluster.join == ("us.example.com:5300", "ap.example.com:5300")
    assert (config.auth.mode, config.listen.raft, config.etcd.prefix) == ("none", "127.0.0.1:5200", "/m")
    assert path.read_text().startswith("# The first member.")
    assert path.with_suffix(".toml.rc1").read_text() == MEMBER
    assert OldConfig(path, {}).edits("eu", membership) == {}
    assert OldConfig(path, {}).cluster_settings() == {"gc_grace_seconds": 7200}


def test_standalone_node_loses_its_cluster_section(path):
    path.write_text('[cluster]\nrole = "voter"\ndefault_copies = 1\n[auth]\nmode = "rbac"\n')
    assert convert(path, "").auth.mode == "rbac"
    assert "cluster" not in path.read_text()


def test_variables_are_left_to_the_operator(path):
    environ = {"MERIDIAN_CLUSTER_BOOTSTRAP": "eu"}
    with pytest.raises(ConversionRefused, match=r"(?s)unset MERIDIAN_CLUSTER_BOOTSTRAP.*set cluster\.address"):
        convert(path, "eu", environ=environ)
    with pytest.raises(ConversionRefused, match="MERIDIAN_AUTH_MODE"):
        convert(None, "")
    with pytest.raises(ConfigError, match="meridian admin convert"):
        load(None, {"MERIDIAN_GC_GRACE_SECONDS": "0"})


def test_read_only_file_is_left_to_the_operator(path, monkeypatch):
    monkeypatch.setattr(os, "access", lambda *_: False)  # The tests may run as root.
    with pytest.raises(ConversionRefused, match=r"(?s)read-only.*remove cluster\.id"):
        convert(path, "eu")
    assert path.read_text() == MEMBER

    path.write_text('auth.mode = "rbac"\ncluster.address = "eu.example.com"\ncluster.join = ["us.example.com"]\n')
    assert convert(path, "eu").cluster.join == ("us.example.com",)
