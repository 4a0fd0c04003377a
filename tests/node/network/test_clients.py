"""The clients that the guard does not cover: AWS, OTLP, the command line and `doctor`. Also the sources of CAs."""

from __future__ import annotations

import ssl
from contextlib import closing
from pathlib import Path

import click
import httpx
import pytest
from botocore.config import Config as BotoConfig
from botocore.exceptions import BotoCoreError
from click.testing import CliRunner

from consensus.errors import LogUnavailable
from consensus.etcd.client import EtcdAccess, EtcdConnection
from node import network
from node.cli.config import config as config_command
from node.client.api import ApiClient
from node.client.connection import pass_client, use_outbound_settings
from node.config.loader import ConfigError
from node.config.outbound import OutboundConfig
from node.config.schema import Config, ListenConfig
from node.features.identity.access.cli.login import login
from node.features.operations.members.proxy_check import find_problems
from node.storage.bucket.aws_session import AwsSession
from node.telemetry.otlp_session import otlp_session
from tests.support.certificates import make_certificate
from tests.support.identity.issuer import FakeIssuer
from tests.support.outbound.proxy import PASSWORD, ForwardProxy, serving, use_tls


async def list_buckets(url: str) -> None:
    keys = {"aws_access_key_id": "id", "aws_secret_access_key": "secret"}
    options = BotoConfig(retries={"total_max_attempts": 1})
    async with AwsSession().create_client("s3", "us-east-1", endpoint_url=url, config=options, **keys) as s3:
        await s3.list_buckets()


@pytest.mark.e2e
async def test_s3_verifies_certificates_behind_the_proxy(proxy: ForwardProxy, tmp_path: Path) -> None:
    server = FakeIssuer()
    server.responses["/"] = (200, b"<ListAllMyBucketsResult/>")
    ca = use_tls(server, tmp_path, "s3.example.com")
    with serving(server):
        url = f"https://s3.example.com:{server.server_port}"
        with pytest.raises(BotoCoreError, match="CERTIFICATE_VERIFY_FAILED"):
            await list_buckets(url)
        network.configure(OutboundConfig(ca_file=str(ca)))
        await list_buckets(url)
        assert len(proxy.requests) == 2

        network.configure(OutboundConfig(proxy=f"other:{PASSWORD}@{proxy.address}"))
        with pytest.raises(BotoCoreError, match="status 407") as raised:
            await list_buckets(url)
    assert PASSWORD not in str(raised.value)


async def test_instance_credentials_are_requested_without_the_proxy(
    proxy: ForwardProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(FakeIssuer()) as metadata:
        metadata.responses["/latest/meta-data/iam/security-credentials/"] = (404, b"")
        monkeypatch.delenv("AWS_EC2_METADATA_DISABLED", raising=False)
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", metadata.url)
        await AwsSession().get_component("credential_provider").get_provider("iam-role").load()
    assert metadata.requests
    assert not proxy.requests


async def test_etcd_is_reached_without_the_proxy(proxy: ForwardProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("grpc_proxy", proxy.url)
    endpoint = "http://127.0.0.1:1"
    client = EtcdConnection(EtcdAccess((endpoint,), username="meridian"), endpoint)
    with pytest.raises(LogUnavailable):
        await client.open()
    await client.close()
    assert not proxy.requests


def test_traces_and_commands_use_the_configured_proxy_and_ca(tmp_path: Path) -> None:
    server = FakeIssuer()
    ca = use_tls(server, tmp_path, "host.example.com")
    url = f"https://host.example.com:{server.server_port}"
    with serving(server), serving(ForwardProxy()) as proxy:
        network.configure(OutboundConfig(proxy=proxy.url, ca_file=str(ca)))
        with otlp_session(url) as session:
            assert session.post(url, verify=True, timeout=60).status_code == 200
        with closing(ApiClient(url)) as client:
            assert client._http.get("/").status_code == httpx.codes.OK
    assert proxy.requests == [f"CONNECT host.example.com:{server.server_port}"] * 2


def test_file_in_the_working_directory_does_not_reroute_another_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cloned repository could otherwise get a command's credentials, with its own proxy and its own CA."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MERIDIAN_CONFIG", raising=False)
    Path("meridian.toml").write_text('[outbound]\nproxy = "http://proxy.example.com:3128"\n')

    @click.command
    @pass_client
    def show_proxy(client: ApiClient) -> None:
        click.echo(network.proxy_for(client.server) or "direct")

    server = ["--server", "https://registry.example.com"]
    assert CliRunner().invoke(show_proxy, server).stdout == "direct\n"
    named = CliRunner().invoke(show_proxy, server, env={"MERIDIAN_CONFIG": "meridian.toml"})
    assert named.stdout == "http://proxy.example.com:3128\n"


def test_login_uses_the_configured_proxy(tmp_path: Path) -> None:
    with serving(ForwardProxy()) as proxy:
        variables = {"MERIDIAN_OUTBOUND_PROXY": proxy.url, "MERIDIAN_PASSWORD": "x", "XDG_CONFIG_HOME": str(tmp_path)}
        result = CliRunner().invoke(login, ["https://registry.example.com:1", "--username", "alice"], env=variables)
    assert "through the proxy" in result.output


def test_commands_reach_the_admin_address_of_their_node_directly(proxy: ForwardProxy) -> None:
    use_outbound_settings(Config(listen=ListenConfig(admin="10.0.0.1:5001")))
    assert network.proxy_for("http://10.0.0.1:5001") is None
    assert network.proxy_for("http://10.0.0.2:5001")


def test_private_cas_add_to_those_of_the_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = {"system", "file", "directory", "setting", "resource"}
    for name in names:
        (tmp_path / name).mkdir()
        make_certificate(tmp_path / name / "ca.pem", tmp_path / name / "key.pem", name=name)
    system = ssl.get_default_verify_paths()._replace(openssl_cafile=str(tmp_path / "system/ca.pem"))
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: system)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "file/ca.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", f"{tmp_path / 'missing'}:{tmp_path / 'directory'}")
    network.configure(OutboundConfig(ca_file=str(tmp_path / "setting/ca.pem")))

    trusted = network.client_context((tmp_path / "resource/ca.pem").read_text()).get_ca_certs()
    assert {ca["subject"] for ca in trusted} == {((("commonName", name),),) for name in names}
    pinned = network.pinned_context((tmp_path / "resource/ca.pem").read_text()).get_ca_certs()
    assert {ca["subject"] for ca in pinned} == {((("commonName", name),),) for name in ("resource", "setting")}
    with pytest.raises(ConfigError, match="ca_file: cannot load"):
        network.check_ca_file(OutboundConfig(ca_file=str(tmp_path / "setting/key.pem")))


@pytest.mark.parametrize("arguments", ["show", "show --json", "check", "check --json"])
def test_the_configuration_is_shown_without_the_credentials_of_the_proxy(arguments: str) -> None:
    variables = {"MERIDIAN_OUTBOUND_PROXY": f"http://me:{PASSWORD}@proxy:3128"}
    output = CliRunner().invoke(config_command, arguments, env=variables).output
    assert "http://***@proxy:3128" in output
    assert PASSWORD not in output


async def test_doctor_checks_the_proxy(proxy: ForwardProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    assert not await find_problems(OutboundConfig())
    assert proxy.requests

    problems = {
        f"http://other:{PASSWORD}@{proxy.address}": "requires a valid user name and password",
        f"http://me:{PASSWORD}@127.0.0.1:1": "cannot connect to the proxy",
        f"socks5://me:{PASSWORD}@{proxy.address}": "http_proxy: expected the URL",
    }
    for url, problem in problems.items():
        monkeypatch.setenv("http_proxy", url)
        (found,) = await find_problems(OutboundConfig())
        assert problem in found
        assert PASSWORD not in found
