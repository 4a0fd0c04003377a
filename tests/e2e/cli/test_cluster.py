"""Tests for the `meridian cluster` commands that create a CA, certificates and configuration."""

from __future__ import annotations

import json
import shutil
import tomllib
from pathlib import Path

import pytest
from cryptography import x509

from node.config.loader import load
from node.pki.ca import MEMBER_VALIDITY_DAYS
from node.pki.credentials import check_credentials
from tests.support.cli import fails, meridian, read_files, succeeds

MEMBERS = ("eu-1=10.0.0.1:5200", "us-1=us.example.org:5200", "ap-1=[2001:db8::1]:5200")


def validity_days(certificate: Path) -> int:
    parsed = x509.load_pem_x509_certificate(certificate.read_bytes())
    return (parsed.not_valid_after_utc - parsed.not_valid_before_utc).days


def file_paths(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}


def test_ca_then_cert_issues_member_certificates(tmp_path: Path) -> None:
    output = succeeds(tmp_path, "admin", "ca", "authority")
    assert "do not copy authority/ca.key to the nodes" in output
    assert "next: meridian admin cert --ca-dir authority MEMBER..." in output
    assert file_paths(tmp_path) == {"authority/ca.crt", "authority/ca.key"}
    assert (tmp_path / "authority/ca.key").stat().st_mode & 0o777 == 0o600
    head, row, *rest = succeeds(tmp_path, "admin", "cert", "--output-dir", "out", "--ttl", "30d", "eu-1").splitlines()
    assert head.split() == ["MEMBER", "EXPIRES", "COPY", "TO"]
    member, expires, copy, *to = row.split()
    assert (member, copy, " ".join(to)) == ("eu-1", "out/eu-1/*", "/etc/meridian on eu-1")
    assert len(expires) == len("2026-11-24")
    assert rest[-1].endswith("do not copy authority/ca.key to the nodes")
    assert file_paths(tmp_path / "out") == {"eu-1/ca.crt", "eu-1/node.crt", "eu-1/node.key"}
    assert validity_days(tmp_path / "out/eu-1/node.crt") == 30
    assert (tmp_path / "out/eu-1/ca.crt").read_bytes() == (tmp_path / "authority/ca.crt").read_bytes()


@pytest.mark.slow
def test_existing_ca_is_never_overwritten(tmp_path: Path) -> None:
    first = json.loads(succeeds(tmp_path, "admin", "ca", "authority", "--json"))
    assert len(first["cluster_id"]) == 32
    before = (tmp_path / "authority/ca.key").read_bytes()
    assert fails(tmp_path, 1, "admin", "ca", "authority") == "authority already exists and will not be overwritten"
    assert fails(tmp_path, 1, "admin", "ca", ".") == ". already exists and will not be overwritten"
    assert (tmp_path / "authority/ca.key").read_bytes() == before


@pytest.mark.slow
def test_cert_issues_nothing_if_any_member_is_rejected(tmp_path: Path) -> None:
    succeeds(tmp_path, "admin", "ca", "authority")
    (tmp_path / "us-1").mkdir()
    assert "us-1 already exists, so no certificates were issued" in fails(tmp_path, 1, "admin", "cert", "eu-1", "us-1")
    assert "'../x' is not a valid member name" in fails(tmp_path, 1, "admin", "cert", "eu-1", "../x")
    assert "no CA in elsewhere" in fails(tmp_path, 1, "admin", "cert", "--ca-dir", "elsewhere", "eu-1")
    assert "Missing argument 'MEMBER...'" in fails(tmp_path, 2, "admin", "cert")
    assert not (tmp_path / "eu-1").exists()


def test_init_writes_certificates_and_configuration_for_all_members(tmp_path: Path) -> None:
    output = json.loads(succeeds(tmp_path, "admin", "init", "new", *MEMBERS, "--json"))
    assert [row["member"] for row in output["members"]] == ["eu-1", "us-1", "ap-1"]
    names = ("ca.crt", "node.crt", "node.key", "meridian.toml")
    nodes = {f"nodes/{member}/{name}" for member in ("eu-1", "us-1", "ap-1") for name in names}
    assert file_paths(tmp_path / "new") == {"authority/ca.crt", "authority/ca.key", *nodes}
    for member, address in (each.split("=") for each in MEMBERS):
        snippet = tomllib.loads((tmp_path / "new/nodes" / member / "meridian.toml").read_text())
        assert snippet["node"] == {"name": member, "region": member.removesuffix("-1")}
        assert snippet["listen"] == {"raft": address, "peer_api": address.replace(":5200", ":5300")}
        assert (snippet["cluster"]["bootstrap"], snippet["cluster"]["role"]) == ("eu-1", "voter")
        assert snippet["cluster"]["id"] == output["authority"]["cluster_id"]
        assert snippet["cluster"]["members"] == list(MEMBERS)
        for key in ("ca", "certificate", "key"):
            assert (tmp_path / "new/nodes" / member / snippet["cluster"][key]).is_file()
    assert validity_days(tmp_path / "new/nodes/eu-1/node.crt") == MEMBER_VALIDITY_DAYS
    added_later = succeeds(tmp_path, "admin", "cert", "--ca-dir", "new/authority", "--output-dir", "new/nodes", "eu-2")
    assert output["authority"]["cluster_id"] in added_later


def test_generated_node_and_listen_sections_are_valid_configuration(tmp_path: Path) -> None:
    succeeds(tmp_path, "admin", "init", "new", "eu-1=127.0.0.1:5200")
    before, _, _ = (tmp_path / "new/nodes/eu-1/meridian.toml").read_text().partition("\n[cluster]\n")
    (tmp_path / "meridian.toml").write_text(before)
    assert load(tmp_path / "meridian.toml", {}).node.name == "eu-1"


def test_config_check_reports_loopback_listeners_and_a_missing_certificate(tmp_path: Path) -> None:
    succeeds(tmp_path, "admin", "init", "new", *MEMBERS)
    directory = tmp_path / "new/nodes/eu-1"
    assert succeeds(directory, "config", "check").endswith("the configuration is valid\n")
    (directory / "node.crt").unlink()
    loopback = {"MERIDIAN_LISTEN_RAFT": "localhost:5200", "MERIDIAN_LISTEN_PEER_API": "127.0.0.1:5300"}
    message = fails(directory, 2, "config", "check", **loopback)
    assert "listen.raft is the loopback address localhost:5200" in message
    assert "listen.peer_api is the loopback address 127.0.0.1:5300" in message
    assert "node.crt: No such file or directory" in message


def test_create_keeps_the_existing_settings_and_can_be_repeated(tmp_path: Path) -> None:
    path = tmp_path / "meridian.toml"
    path.write_text('# A comment.\n[listen]\nraft = "127.0.0.1:6200"  # Another.\n')
    create = ("cluster", "create", "--region", "eu", "--address", "192.0.2.1", "--no-start")
    assert "MERIDIAN_NODE_REGION overrides node.region" in fails(tmp_path, 2, *create, MERIDIAN_NODE_REGION="us")
    succeeds(tmp_path, *create)
    config, text, files = load(path, {}), path.read_text(), read_files(tmp_path / "data/tls")
    assert (config.cluster.members, config.cluster.bootstrap) == (("eu-1=192.0.2.1:6200/5300",), "")
    assert text.startswith('# A comment.\n[listen]\nraft = "0.0.0.0:6200"  # Another.\n')
    assert check_credentials(config) == []
    succeeds(tmp_path, *create)
    assert (path.read_text(), read_files(tmp_path / "data/tls")) == (text, files)
    shutil.rmtree(tmp_path / "data")
    assert "whose data is not in" in fails(tmp_path, 1, *create)


def test_create_requires_logins_and_beyond_loopback_tls(tmp_path: Path) -> None:
    path = tmp_path / "meridian.toml"
    path.write_text('[listen]\naddress = "0.0.0.0:5000"\n')
    create = ("cluster", "create", "--region", "eu", "--address", "192.0.2.1", "--no-start")
    assert "Set listen.tls_certificate" in fails(tmp_path, 2, *create)
    path.write_text(f"{path.read_text()}allow_plaintext = true\n")
    assert "first administrator" in succeeds(tmp_path, *create)
    assert load(path, {}).auth.mode == "rbac"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "message"),
    [
        (("eu-1",), "invalid member 'eu-1': expected NAME=HOST:PORT"),
        (("eu-1=host",), "expected NAME=HOST:PORT"),
        (("eu-1=host:0",), "expected NAME=HOST:PORT"),
        (("eu-1=host:70000",), "expected NAME=HOST:PORT"),
        (("eu-1=a b:1",), "expected NAME=HOST:PORT"),
        (("eu-1=a:1", "eu-1=b:1"), "two members have the same name"),
        (("eu-1=a:1", "us-1=a:1"), "two members have the same address"),
        ((), "Missing argument 'NAME=HOST:PORT...'"),
    ],
)
def test_init_rejects_invalid_members(members: tuple[str, ...], message: str, tmp_path: Path) -> None:
    assert message in fails(tmp_path, 2, "admin", "init", "new", *members)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "admin ca",
        "admin cert",
        "admin init",
        "cluster create",
        "cluster token",
        "cluster join",
        "node replace",
        "cluster rotate-ca",
    ],
)
def test_help_includes_an_example(command: str, tmp_path: Path) -> None:
    result = meridian(*command.split(), "--help", cwd=tmp_path)
    assert "Example" in result.stdout
    assert f"meridian {command}" in result.stdout
