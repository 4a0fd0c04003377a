"""Tests `region dns` against a real PowerDNS server. The management API and the HTTPS health endpoints are fakes."""

from __future__ import annotations

import contextlib
import json
import re
import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import dns.edns
import dns.exception
import dns.message
import dns.query
import pytest
from click.testing import CliRunner, Result

from chaos.harness.ports import free_ports
from node.client.api import ApiClient
from node.features.operations.dns.cli import dns as command
from node.features.operations.regions.api import RegionList, RegionMember, RegionStatus, list_regions
from tests.support.certificates import make_certificate
from tests.support.powerdns import powerdns
from tests.support.waiting import eventually

NAME = "registry.example.test"
EU, US, AP, AP_2 = "127.0.1.1", "127.0.2.1", "127.0.3.1", "127.0.3.2"
REGIONS = {EU: "eu", US: "us", AP: "ap", AP_2: "ap"}
# The duration of a request, and the network's round-trip time if it is known. us was busy during its measurement.
ROUND_TRIPS: dict[str, dict[str, tuple[float, float | None]]] = {
    "eu": {"us": (0.08, None), "ap": (0.23, 0.22)},
    "us": {"ap": (0.6, 0.15)},
}
SUBNETS = ["--subnet=eu=10.0.0.0/8", "--subnet=us=10.2.0.0/16", "--subnet=ap=2001:db8::/32"]


class Cluster:
    """The fake cluster. An address in `failing` fails the health checks whose paths are listed there."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.certificate = directory, directory / "tls.crt"
        self.port, self.dns_port = free_ports(2)
        self.failing: dict[str, tuple[str, ...]] = {}
        self.headers, self.drained = dict(REGIONS), set[str]()
        make_certificate(self.certificate, directory / "tls.key", name=NAME)

    def call(self, operation: object, _: object) -> object:
        if operation is list_regions:
            return RegionList(tuple(RegionStatus(r, r in self.drained, self._members(r)) for r in ("eu", "us", "ap")))
        members = []
        for region, times in ROUND_TRIPS.items():
            others = [
                SimpleNamespace(region=other, round_trip_seconds=request, network_round_trip_seconds=network)
                for other, (request, network) in times.items()
            ]
            members.append(SimpleNamespace(region=region, replication=SimpleNamespace(members=others)))
        return SimpleNamespace(members=members)

    def _members(self, region: str) -> tuple[RegionMember, ...]:
        addresses = [address for address, each in REGIONS.items() if each == region]
        return tuple(RegionMember(each, f"https://{each}:{self.port}", each not in self.failing) for each in addresses)

    def run(self, *arguments: str) -> Result:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ApiClient, "call", self.call)
            patch.setenv("SSL_CERT_FILE", "/dev/null")  # Loading the system's CAs is slow.
            line = [*arguments, "--server=https://127.0.0.1:1", f"--ca={self.certificate}"]
            return CliRunner().invoke(command, line, catch_exceptions=False)

    def generate(self, *options: str, name: str = NAME) -> Result:
        listen = ["--listen=127.0.0.1", f"--listen-port={self.dns_port}", "--interval=1", "--install-dir=."]
        return self.run("generate", name, f"--output-dir={self.directory}", "--ns=ns.example.test", *listen, *options)

    def resolve(self, client: str, kind: str = "A", source: str | None = None) -> list[str] | None:
        query = dns.message.make_query(NAME, kind, options=[dns.edns.ECSOption(client)] if client else None)
        with contextlib.suppress(dns.exception.Timeout, ConnectionError):
            response = dns.query.udp(query, "127.0.0.1", 0.5, self.dns_port, source=source)
            assert response.rcode() == 0
            return sorted(str(record) for each in response.answer for record in each)
        return None

    def expect(self, eu: list[str], us: list[str], ap: list[str]) -> None:
        """Wait until the clients of each region get these addresses."""
        eventually(lambda: [self.resolve(each) for each in ("10.1.0.0", "10.2.0.0", "2001:db8::")] == [eu, us, ap])

    def problems(self, *options: str, name: str = NAME) -> list[str]:
        result = self.run("check", name, f"--nameserver=127.0.0.1:{self.dns_port}", "--json", *options)
        problems = [each["problem"] for each in json.loads(result.stdout)["answers"] if each["problem"]]
        assert result.exit_code == bool(problems)
        return problems


@contextlib.contextmanager
def health_endpoint(cluster: Cluster, address: str) -> Iterator[None]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(503 if self.path in cluster.failing.get(address, ()) else 200)
            self.send_header("Meridian-Region", cluster.headers[address])
            self.send_header("Content-Length", "0")
            self.end_headers()

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(cluster.certificate, cluster.directory / "tls.key")
    with ThreadingHTTPServer((address, cluster.port), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield
        server.shutdown()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster with PowerDNS. The region ap also has an IPv6 address, which never passes its checks."""
    cluster = Cluster(tmp_path)
    many = [f"--subnet=us=172.16.{number}.0/24" for number in range(256)]
    public = [f"--address=ap={each}" for each in (AP, AP_2, "::1")]
    result = cluster.generate(*SUBNETS, *many, *public, "--subnet=us=127.0.9.0/24", "--ttl=7")
    assert f"ap ({AP}, {AP_2}, ::1) fails over to: us, eu" in result.output
    with contextlib.ExitStack() as stack:
        for address in REGIONS:
            stack.enter_context(health_endpoint(cluster, address))
        log = stack.enter_context(powerdns(tmp_path))
        # The first query starts the checks.
        eventually(lambda: cluster.resolve("") and log.read_text().count(" UP for URL") >= 2 * len(REGIONS))
        cluster.expect([EU], [US], [AP, AP_2])
        yield cluster


def test_answers_follow_distance_and_health(cluster: Cluster) -> None:
    assert cluster.resolve("", source="127.0.9.9") == cluster.resolve("172.16.255.0") == [US]
    assert cluster.resolve("192.0.2.0") == [AP, AP_2]  # Other clients get the first region by name.
    assert cluster.resolve("2001:db8::", "AAAA") == []
    no_quorum, down = ("/healthz",), ("/healthz", "/healthz?scope=local")
    cluster.failing = {US: no_quorum, AP: down}
    cluster.expect([EU], [EU], [AP_2])
    cluster.failing = {EU: no_quorum, US: no_quorum, AP: down, AP_2: down}
    cluster.expect([EU], [US], [US])
    cluster.failing = dict.fromkeys(REGIONS, down)
    cluster.expect([EU], [US], [AP, AP_2])
    eventually(lambda: cluster.resolve("2001:db8::", "AAAA") == ["::1"])
    cluster.failing = {EU: down, US: down}
    cluster.expect([AP, AP_2], [AP, AP_2], [AP, AP_2])


@pytest.mark.slow
def test_ipv4_clients_skip_region_without_ipv4_address(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    cluster.generate(*SUBNETS, "--address=eu=::1")
    with powerdns(tmp_path):
        eventually(lambda: cluster.resolve("10.1.0.0", "AAAA") == ["::1"])
        cluster.expect([US], [US], [AP, AP_2])


@pytest.mark.slow
def test_check_reports_each_problem(cluster: Cluster) -> None:
    assert cluster.problems(*SUBNETS) == []
    table = cluster.run("check", NAME, f"--nameserver=127.0.0.1:{cluster.dns_port}", SUBNETS[1]).output
    assert table.splitlines()[-1].split() == ["10.2.0.0/16", US, "7", "us", "-"]
    assert cluster.problems("--subnet=eu=10.2.0.0/16") == ["expected region eu, which is healthy"]
    assert "does not resolve" in cluster.problems(name=f"other.{NAME}")[0]
    assert "failed" in cluster.problems(f"--url=https://{NAME}:1")[0]
    assert (
        cluster.problems(name=f"{NAME}:{cluster.port}")
        == cluster.problems(name=f"https://{NAME}:{cluster.port}/")
        == []
    )
    assert ":1/healthz failed" in cluster.problems(name=f"{NAME}:1")[0]
    assert cluster.run("check", f"{NAME}:port").exit_code == 2
    cluster.drained = {"eu"}
    assert cluster.problems("--subnet=eu=10.2.0.0/16", "--subnet=eu=10.1.0.0/16") == ["region eu is drained"]
    cluster.headers[US] = "sa"
    assert cluster.problems(SUBNETS[1]) == ["the response (200) does not come from a region of this cluster"]
    cluster.drained, cluster.headers[US] = set(), "us"  # PowerDNS may answer with any region while they all fail.
    cluster.failing = dict.fromkeys(REGIONS, ("/healthz",))
    assert set(cluster.problems()) == {"/healthz returned 503"}


@pytest.mark.parametrize(
    ("option", "message"),
    [
        (f"--ns=ns.{NAME}", "outside the zone"),
        ("--address=eu=192.0.2.9 --address=us=192.0.2.9", "the same address"),
        ("--subnet=eu=10.0.0.1/8", "host bits set"),
        ("--subnet=10.0.0.0/8", "expected REGION=CIDR"),
        ("--subnet=sa=10.0.0.0/8", "no region 'sa'"),
        ("--subnet=us=10.0.0.0/8", "given for two regions"),
        ("--url=ftp://host", "expected an http or https URL"),
        ('--install-dir=/etc"; };', "invalid directory"),
    ],
)
def test_generate_rejects_invalid_values(tmp_path: Path, option: str, message: str) -> None:
    result = Cluster(tmp_path).generate(SUBNETS[0], *re.split(" (?=--address)", option))
    assert (result.exit_code, message in result.output) == (2, True), result.output
    assert not (tmp_path / "pdns.conf").exists()
