"""The commands `advisories setup`, `download` and `import`, with a web server on the loopback interface."""
# ruff: noqa: ASYNC240

from __future__ import annotations

import gzip
import json
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from node.features.security.advisories import sources
from node.features.security.advisories.standard import standard_files
from node.features.security.inspection.advisories.parts import ECOSYSTEMS
from tests.support.management import document
from tests.support.outbound.proxy import ForwardProxy, serving
from tests.support.outbound.proxy import direct_network as direct_network
from tests.support.security.advisories import osv_record, osv_zip
from tests.support.security.feeds import running_controller
from tests.support.security.node import speed_up
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

pytestmark = pytest.mark.usefixtures("cheap_passwords", "direct_network")
ROCKY = "Rocky Linux/all.zip"
EPSS = "epss_scores-current.csv.gz"
KEV = "known_exploited_vulnerabilities.json"


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
async def admin(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> Terminal:
    speed_up(monkeypatch)
    monkeypatch.setattr("node.features.security.advisories.cli.POLL_SECONDS", 0.01)
    await terminal.log_in(await terminal.node.user("root", "admin"))
    return terminal


@pytest.fixture
def mirror(tmp_path: Path) -> Iterator[str]:
    """The URL of a plain web server for the directory `site`, which has Rocky Linux, EPSS and KEV."""
    site = tmp_path / "site"
    (site / ROCKY).parent.mkdir(parents=True)
    osv_zip(site / ROCKY, osv_record("RLSA-2024:1", "Rocky Linux:9", "openssl"))
    (site / EPSS).write_bytes(gzip.compress(b"cve,epss,percentile\nCVE-2024-1,0.5,0.9\n"))
    (site / KEV).write_text(json.dumps({"vulnerabilities": [{"cveID": "CVE-2024-1"}]}))
    with serving(ThreadingHTTPServer(("127.0.0.1", 0), partial(QuietHandler, directory=str(site)))) as server:
        yield f"http://127.0.0.1:{server.server_port}/"


def test_every_ecosystem_has_a_source() -> None:
    urls = {file.name: file.url for file in standard_files()}
    assert len(ECOSYSTEMS) + 3 == len(urls) < sources.SOURCE.max_count
    assert urls["rocky-linux"] == "https://osv-vulnerabilities.storage.googleapis.com/Rocky%20Linux/all.zip"
    assert urls["alpine-community"] == "https://secdb.alpinelinux.org/"
    assert standard_files(["alpine"], "https://example.com")[1].url == "https://example.com/Alpine/community.jsonl"
    assert [file.name for file in standard_files(["crates.io", "PyPI", "pypi"])] == ["crates-io", "pypi", "epss", "kev"]


@pytest.mark.parametrize("url", ["example.com", "file:///a", "https://me:secret@example.com", "https://example.com/?a"])
def test_invalid_mirror_is_refused(url: str) -> None:
    with pytest.raises(ValueError, match="the mirror must be"):
        standard_files(mirror=url)


async def test_setup_reports_each_failure_and_retries_it(admin: Terminal, mirror: str) -> None:
    command = f"advisories setup --ecosystem rocky-linux --ecosystem pypi --mirror {mirror}"
    assert "has not finished" in await admin.run(f"{command} --timeout 0.01", code=3)

    Path("site", KEV).rename("kev")
    node = admin.node.admin
    async with running_controller(node, sources.CONTROLLER), running_controller(node):
        text = await admin.run(command, code=1)
        for expected in (
            "rocky-linux: 1 record",
            "pypi: cannot sync: the host returned status 404",
            "kev: cannot sync",
        ):
            assert expected in text

        Path("kev").rename(f"site/{KEV}")
        status = (await admin.json(f"advisories setup --ecosystem rocky-linux --mirror {mirror}"))["status"]
    assert status["matching"] == "done"
    assert [feed["name"] for feed in status["feeds"] if feed["records"]] == ["epss", "kev", "rocky-linux"]


async def test_setup_keeps_the_sources_of_an_administrator(admin: Terminal) -> None:
    async def actions(options: str) -> dict[str, str]:
        result = await admin.json(f"advisories setup --ecosystem debian --ecosystem go {options}")
        return {source["name"]: source["action"] for source in result["sources"]}

    node = admin.node.admin
    await node.apply(document("AdvisorySource", "ours", {"url": "https://example.com/osv/Debian/all.zip?a=1"}))
    await node.apply(document("AdvisorySource", "kev", {"url": "https://example.com/a", "interval": "1m"}))
    before = await node.items("/resources/AdvisorySource")

    expected = {"ours": "kept", "go": "created", "epss": "created", "kev": "kept"}
    assert await actions("--dry-run") == expected
    assert await node.items("/resources/AdvisorySource") == before
    assert await actions("--no-wait") == expected
    assert await actions("--no-wait") == expected | {"go": "unchanged", "epss": "unchanged"}
    assert (await node.items("/resources/AdvisorySource"))[2:] == before

    assert set((await actions("--no-wait --replace --mirror https://example.org")).values()) == {"updated"}
    kev = await node.get("/resources/AdvisorySource/kev")
    assert kev["spec"] == {"url": f"https://example.org/{KEV}", "interval": "1m"}
    assert "Choose from" in await admin.run("advisories setup --ecosystem gentoo", code=2)


async def test_download_uses_the_proxy_and_can_be_imported(admin: Terminal, mirror: str) -> None:
    command = f"advisories download copy --ecosystem rocky-linux --mirror {mirror.replace('127.0.0.1', 'mirror.test')}"
    originals = {name: Path("site", name).read_bytes() for name in (ROCKY, EPSS, KEV)}
    with serving(ForwardProxy()) as proxy:
        await admin.run(command, HTTP_PROXY=proxy.url)
        assert len(proxy.requests) == 3

        Path("site", ROCKY).write_bytes(originals[ROCKY][:-30])
        Path("site", EPSS).unlink()
        Path("site", KEV).write_text("<html>Log in</html>")
        assert "cannot download rocky-linux, epss, kev" in await admin.run(command, code=1, HTTP_PROXY=proxy.url)
    copies = {str(path.relative_to("copy")): path.read_bytes() for path in Path("copy").rglob("*") if path.is_file()}
    assert copies == originals

    Path("copy/.download-interrupted").mkdir()
    Path("copy/.download-interrupted/all.zip").write_bytes(b"PK")
    Path("copy/SHA256SUMS").touch()
    assert "SHA256SUMS is ignored" in await admin.run("advisories import copy --no-wait")
    assert len((await admin.json("advisories status"))["feeds"]) == 3
