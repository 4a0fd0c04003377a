"""The bundle's installer on three hosts with systemd, as docs/how-to/run-a-node.md uses it."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.certificates import make_certificate
from tests.support.deploy.aws import BUNDLE
from tests.support.deploy.containers import private_podman
from tests.support.deploy.hosts import BRIDGE, Host
from tests.support.deploy.image import admin_client
from tests.support.deploy.kubernetes import new_network
from tests.support.deploy.tools import ROOT, run, run_unchecked
from tests.support.oci_client import push_image, retry_on_503
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(900)

ADDRESSES = {"eu": "10.1.0.1", "us": "10.2.0.1", "ap": "10.3.0.1"}
TLS = "--tls-certificate tls.crt --tls-key tls.key"
CONFIG_FILE = "/etc/meridian/meridian.toml"


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[Host]]:
    """Three hosts whose directory /root has the bundle, a certificate and its key."""
    if not BUNDLE.exists():
        pytest.skip("run `make dist`")
    make_certificate(tmp_path / "tls.crt", tmp_path / "tls.key", also=[*ADDRESSES.values()])
    files = [f"--volume={file}:/root/{file.name}:ro" for file in (BUNDLE, tmp_path / "tls.crt", tmp_path / "tls.key")]

    with private_podman() as podman, new_network():
        run("ip", "link", "add", BRIDGE, "up", "type", "bridge")
        run("ip", "address", "add", "10.0.0.1/8", "dev", BRIDGE)
        hosts = [Host(region, address, podman, network=()) for region, address in ADDRESSES.items()]
        for host in hosts:
            host.start("--workdir=/root", *files)
        try:
            yield hosts
        finally:
            for host in hosts:
                (tmp_path / f"{host.name}.log").write_text(host.journal())


def install(host: Host, command: str) -> str:
    """Unpack the bundle, and run a command of the installer with the values for this host."""
    host.run("tar", "-xzf", BUNDLE.name)
    return host.run(*command.replace("REGION", host.name).replace("HOST", host.address).split())


def service_pid(host: Host) -> str:
    return host.run("systemctl", "show", "--value", "--property=MainPID", "meridian")


def test_three_hosts_form_a_cluster_with_tls_and_logins_in_two_commands_each(hosts: list[Host], tmp_path: Path) -> None:
    eu, us, ap = hosts
    create = f"meridian/install.sh --create --region REGION --address HOST {TLS}"
    joins = re.findall(r"sudo (meridian/install.sh --join .*)", install(eu, create))
    with ThreadPoolExecutor() as pool:
        list(pool.map(install, (us, ap), joins))

    def has_three_voters() -> bool:
        members = {(member["member"], member["voter"], member["up"]) for member in eu.meridian("status")["members"]}
        return members == {(f"{region}-1", True, True) for region in ADDRESSES}

    eventually(has_three_voters)
    assert all(host.succeeds("systemctl", "is-enabled", "meridian") for host in hosts)
    password = eu.run("cat", "/etc/meridian/admin-password")
    with admin_client(f"{us.address}:5000", tmp_path / "tls.crt", password) as client:
        assert client.get("/v2/", auth=None).status_code == 401
        manifest = push_image(client, "v1")

    # The same commands change nothing when they are repeated, and other ones are refused.
    before = [(service_pid(host), host.run("cat", CONFIG_FILE)) for host in (eu, us)]
    with ThreadPoolExecutor() as pool:
        list(pool.map(install, (eu, us), (create, joins[0])))
    assert [(service_pid(host), host.run("cat", CONFIG_FILE)) for host in (eu, us)] == before

    config = ap.run("cat", CONFIG_FILE)
    with pytest.raises(AssertionError, match="another name or region"):
        install(ap, f"{create} --name other")
    with pytest.raises(AssertionError, match="join token"):
        install(ap, "meridian/install.sh --join mistyped --region REGION --address 10.3.0.2")
    assert ap.run("cat", CONFIG_FILE) == config
    eventually(has_three_voters)
    with admin_client(f"{ap.address}:5000", tmp_path / "tls.crt", password) as client:
        assert retry_on_503(lambda: client.get("/v2/team/app/manifests/v1")).content == manifest


def test_standalone_node_keeps_its_settings_and_users_when_it_creates_a_cluster(hosts: list[Host]) -> None:
    host = hosts[0]
    install(host, "meridian/install.sh")
    assert "cluster" not in tomllib.loads(host.run("cat", CONFIG_FILE))
    assert not host.succeeds("systemctl", "is-active", "meridian")
    host.run("sed", "-i", r"/^\[node\]/a gateways = 1", CONFIG_FILE)
    host.run("systemctl", "start", "meridian")
    create_user = (
        f"openssl rand -hex 16 | meridian user create alice --role admin --password-stdin --config {CONFIG_FILE}"
    )
    host.run("sh", "-c", create_user)

    output = install(host, "meridian/install.sh --create --region=REGION --address=HOST")
    assert "admin-password" not in output
    assert [user["name"] for user in host.meridian("user", "list")] == ["alice"]
    assert [member["member"] for member in host.meridian("status")["members"]] == ["eu-1"]
    assert tomllib.loads(host.run("cat", CONFIG_FILE))["node"]["gateways"] == 1


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--create --region eu", "--create needs --region and --address"),
        ("--region eu", "need --create or --join"),
        ("--create --join token", "only one"),
        ("--join", "--join needs a value"),
        ('--create --region eu --address a"b', "invalid character"),
        ("--regoin=eu", "unknown option --regoin"),
    ],
)
def test_wrong_usage_is_refused(arguments: str, message: str) -> None:
    result = run_unchecked("sh", ROOT / "deploy/systemd/install.sh", *arguments.split())
    assert result.returncode == 2
    assert message in result.stderr
