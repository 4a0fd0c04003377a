"""`meridian image import` and `meridian image export`, between real distribution and a node with authentication."""

from __future__ import annotations

import asyncio
import base64
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from consensus.model.names import RepositoryName, Tag
from node.client.logins import edit_logins
from node.features.external.client import copy
from node.features.external.client.listing import ListReader
from node.features.external.client.push import referrers_tag
from node.features.external.client.session import RegistrySession
from node.features.external.client.spec import RemoteRegistry
from node.features.external.imports.run import full_names
from node.features.external.imports.source import source_registry
from tests.support.content import typed_digest
from tests.support.distribution.memory import MemorySource, registry_writer
from tests.support.distribution.proxy import FaultyProxy, faulty_proxy
from tests.support.distribution.servers import BASIC, PASSWORD, USERNAME, distribution_with_tokens
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal
from tests.support.waiting import until

LOGIN: dict[str, Any] = {"username": USERNAME, "password": PASSWORD}


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A registry with two tags in each of team/app, team/web and other."""
    source = MemorySource()
    for name in ("team/app", "team/web", "other"):
        source.index(f"{name}:v1", source.image("", b"base", f"{name}:v1".encode()))
        source.image(f"{name}:dev", b"base", f"{name}:dev".encode())
    with distribution_with_tokens(tmp_path_factory.mktemp("source")) as running:
        asyncio.run(source.push_to(running, **LOGIN))
        yield running


@pytest.fixture
def proxy(address: str) -> Iterator[FaultyProxy]:
    with faulty_proxy(address) as running:
        yield running


@pytest.fixture
async def command(terminal: Terminal, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch) -> str:
    """The start of an import command. The user may write to all repositories."""
    await terminal.log_in(await terminal.node.robot("importer", "writer"))
    monkeypatch.setenv("MERIDIAN_SOURCE_PASSWORD", PASSWORD)
    monkeypatch.setattr(copy, "MAX_BACKOFF_SECONDS", 0.01)
    return f"image import {proxy.address} --source-username {USERNAME}"


async def tags(terminal: Terminal, repository: str) -> dict[str, str]:
    return {each["name"]: each["digest"] for each in (await terminal.json(f"tag list {repository}"))["items"]}


@pytest.mark.e2e
async def test_filters_prefix_and_dry_run(terminal: Terminal, command: str, proxy: FaultyProxy) -> None:
    command += " --repository 'team/*' --tag 'v*' --prefix old"
    planned = await terminal.json(f"{command} --dry-run")
    assert not (await terminal.json("repo list"))["repositories"]
    assert not proxy.count("GET", "/blobs/")
    done = await terminal.json(command)
    undated = ["old/team/app:v1", "old/team/web:v1"]
    assert done == planned | {"dry_run": False, "verified_tags": 2, "verified_manifests": 4, "undated_tags": undated}
    assert (done["tags"]["created"], done["copied_blobs"], done["mounted_blobs"]) == (2, 5, 1)
    assert (await terminal.json("repo list"))["repositories"] == ["old/team/app", "old/team/web"]
    assert [*await tags(terminal, "old/team/app")] == ["v1"]
    proxy.requests.clear()
    assert "0 created, 0 moved, 2 unchanged" in await terminal.run(command)
    assert not proxy.count("GET", "/blobs/") + proxy.count("GET", "/manifests/")


async def test_tag_list_marks_undated_tags(terminal: Terminal, command: str) -> None:
    await terminal.run(f"{command} --repository team/app --tag v1")
    assert "(undated)" in await terminal.run("tag list team/app")


@pytest.mark.e2e
async def test_catching_up(terminal: Terminal, command: str, address: str) -> None:
    source, command = MemorySource(), f"{command} --repository changing --tag 'v*'"
    signed, old = source.image("changing:v1", b"signed"), source.image("changing:v2", b"old")
    await source.push_to(address, **LOGIN)
    await terminal.run(command)
    signature = source.image(f"changing:{referrers_tag(signed.digest)}.sig", b"signature")
    note, new = source.referrer(signed, b"note"), source.image("changing:v2", b"new")
    await source.push_to(address, **LOGIN)

    report = await terminal.json(f"{command} --keep-existing-tags")
    difference = {"name": "changing:v2", "action": "kept", "previous": str(old.digest), "digest": str(new.digest)}
    assert report["differences"] == [difference]
    assert {*(await tags(terminal, "changing")).values()} == {str(each.digest) for each in (signed, old, signature)}
    username, password = await terminal.node.robot("reader", "reader")
    async with registry_writer(terminal.url.removeprefix("http://"), username=username, password=password) as meridian:
        assert await meridian.referrers(RepositoryName("changing"), signed.digest) == [note.digest]
        assert "changing:v2  moved" in await terminal.run(command)
        assert await meridian.resolve(RepositoryName("changing"), Tag("v2")) == new.digest


@pytest.mark.e2e
async def test_failures_do_not_stop_other_images(terminal: Terminal, command: str, proxy: FaultyProxy) -> None:
    proxy.fault, proxy.only = "corrupt", str(typed_digest(b"other:dev"))
    output = await terminal.run(f"{command} --repository other --repository absent", code=1)
    assert f"other:dev copying the source has wrong content for the blob {proxy.only}" in " ".join(output.split())
    assert "verified" not in output
    assert "absent     listing  the source has no such repository" in output
    assert [*await tags(terminal, "other")] == ["v1"]
    proxy.fault = "429"
    assert "429 Too Many Requests" in await terminal.run(f"{command} --repository other", code=3)
    proxy.fault = "break"
    assert "1 created" in await terminal.run(f"{command} --repository other")


async def test_a_dry_run_with_a_failure_says_that_it_is_one(terminal: Terminal, command: str) -> None:
    output = await terminal.run(f"{command} --dry-run --repository other --repository absent", code=1)
    assert ("This is a dry run" in output, "incomplete:" in output) == (True, False)


async def test_a_rate_limit_from_the_start_is_retried(
    terminal: Terminal, command: str, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.features.external.imports.run.ATTEMPTS", 10_000)
    proxy.fault = "429"
    importing = asyncio.create_task(terminal.json(f"{command} --repository 'oth*'"))
    await until(lambda: len(proxy.requests) > 3)
    proxy.fault = ""
    assert (await importing)["verified_tags"] == 2


async def test_each_registry_gets_only_its_own_credentials(
    terminal: Terminal, command: str, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: dict[bool, list[dict[str, str]]] = {True: [], False: []}
    send = RegistrySession._send

    async def record(session: RegistrySession, method: str, url: Any, headers: Any, body: Any) -> Any:
        response = await send(session, method, url, headers, body)
        sent[str(url).startswith(f"{terminal.url}/")].append(dict(response.request_info.headers))
        return response

    monkeypatch.setattr(RegistrySession, "_send", record)
    with edit_logins() as logins:
        logins.logins[0].access_token = "expired"  # The import must renew it.
    await terminal.run(f"{command} --repository other")
    to_meridian, to_source = ({each.get("Authorization") for each in sent[key]} for key in (True, False))
    assert BASIC in to_source
    assert to_meridian.isdisjoint(to_source)
    assert {each.get("Cache-Control") for each in sent[True]} == {"only-if-cached"}


@pytest.mark.e2e
async def test_clear_errors(terminal: Terminal, command: str, proxy: FaultyProxy) -> None:
    assert "refused the login with 401" in await terminal.run(command, code=1, MERIDIAN_SOURCE_PASSWORD="wrong")
    wrong = {"MERIDIAN_USERNAME": "nobody", "MERIDIAN_PASSWORD": "wrong"}
    assert f"{terminal.url} returned 401" in await terminal.run(command, "", 1, **wrong)
    assert "no image matches" in await terminal.run(f"{command} --tag none", code=1)
    assert "cannot read index.json" in await terminal.run("image import oci:absent", code=1)
    for arguments in ("--prefix Old", "--repository 'a b'", "--tag ''", "--source-username ''"):
        await terminal.run(f"{command} {arguments}", code=2)
    assert "without a path" in await terminal.run("image import example.com/team", code=2)
    assert "without TLS" in await terminal.run("image import http://example.com --source-username me", code=2)
    proxy.fault, proxy.only = "401", "_catalog"
    assert "name each repository with --repository" in await terminal.run(command, code=1)
    await terminal.log_in(await terminal.node.robot("reader", "reader"))
    assert "check the logins and permissions" in await terminal.run(f"{command} --repository other", code=1)


@pytest.mark.e2e
async def test_export_and_import_of_a_layout(terminal: Terminal, command: str, tmp_path: Path) -> None:
    await terminal.run(f"{command} --repository 'team/*' --prefix docker.io")
    assert (await terminal.json("image export layout --dry-run"))["tags"]["created"] == 4
    assert not (tmp_path / "layout").exists()
    (tmp_path / "file").touch()
    assert "neither empty nor an OCI layout" in await terminal.run("image export . --dry-run", code=1)
    assert "file/layout cannot be read: Not a directory" in await terminal.run("image export file/layout", code=1)
    assert (await terminal.json("image export layout"))["verified_tags"] == 4
    assert (await terminal.json("image import oci:layout --prefix copy"))["verified_manifests"] == 6
    assert await tags(terminal, "copy/docker.io/team/web") == await tags(terminal, "docker.io/team/web")


def test_logins_of_docker_and_ecr(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    helper = tmp_path / "docker-credential-test"
    helper.write_text("""#!/bin/sh\nprintf '{"Username": "helped", "Secret": "%s"}' "$(cat)"\n""")
    helper.chmod(0o700)
    auths = {"https://index.docker.io/v1/": {"auth": base64.b64encode(b"hub:a:b").decode()}}
    helpers = {"helped.example": "test", "broken.example": "absent"}
    (tmp_path / "config.json").write_text(json.dumps({"auths": auths, "credHelpers": helpers}))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    expected = {
        "docker.io": ("hub", "a:b", ""),
        "helped.example": ("helped", "helped.example", ""),
        "helped.example:5000": ("", "", ""),
        "broken.example": ("", "", ""),
        "123456789012.dkr.ecr.eu-west-1.amazonaws.com": ("", "", "eu-west-1"),
    }
    for host, login in expected.items():
        spec = source_registry(host, "", None, (), has_stdin=False)
        assert (spec.username, spec.password, spec.ecr_region) == login


async def test_a_list_that_is_cut_without_any_sign_is_not_verified(
    terminal: Terminal, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    get_page = ListReader._get

    async def get_first_item(reader: ListReader, target: str) -> Any:
        page = await get_page(reader, target.partition("?")[0])
        return page._replace(names=page.names[:1], is_docker_api=False)

    monkeypatch.setattr(ListReader, "_get", get_first_item)
    command += " --repository other"
    output = await terminal.run(command, code=3)
    assert "unconfirmed:" in output
    assert "/v2/other/tags/list (1 item)" in output
    assert "verified" not in output
    assert (await terminal.json(command, code=3))["unconfirmed_lists"] == {"/v2/other/tags/list": 1}
    assert "verified:" in await terminal.run(f"{command} --trust-lists")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "expected"),
    [("docker.io", "library/alpine"), ("registry-1.docker.io", "library/alpine"), ("quay.io", "alpine")],
)
def test_a_short_name_is_an_official_image_only_on_docker_hub(host: str, expected: str) -> None:
    source = RemoteRegistry(url=f"https://{host}")
    assert full_names(source, ("alpine", "team/app", "**")) == (expected, "team/app", "**")
