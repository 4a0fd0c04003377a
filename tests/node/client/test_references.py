"""Pasted references: which first segments are hosts, and which hosts are refused."""

from pathlib import Path
from unittest.mock import Mock

import click
import pytest

from node.client.logins import SavedLogin, edit_logins
from node.client.references import parse_image, parse_repositories, region_of, repository_of

DIGEST = f"sha256:{'0' * 64}"
REPOSITORIES = {"docker.io/library/alpine", "registry.example.com/odd"}


def first_repository(prefix: str) -> str:
    return min((name for name in REPOSITORIES if name.startswith(prefix)), default="")


CLIENT = Mock(server="https://registry.example.com", config=None, first_repository=first_repository)


@pytest.fixture(autouse=True)
def other_login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with edit_logins() as logins:
        logins.add(SavedLogin("staging", "https://staging.example.com"))


@pytest.mark.parametrize(
    ("text", "repository", "reference"),
    [
        ("app:5000", "app", "5000"),
        ("team/app", "team/app", "latest"),
        (f"app@{DIGEST}", "app", DIGEST),
        ("registry.example.com/team/app:v1", "team/app", "v1"),
        ("Registry.example.com:443/team/app:v1", "team/app", "v1"),
        (f"docker://registry.example.com/team/app:v1@{DIGEST}", "team/app", DIGEST),
        ("https://registry.example.com/docker.io/library/alpine:3", "docker.io/library/alpine", "3"),
        ("docker.io/library/alpine:3", "docker.io/library/alpine", "3"),
        ("docker://registry.example.com/registry.example.com/odd", "registry.example.com/odd", "latest"),
    ],
)
def test_accepted(text: str, repository: str, reference: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert tuple(map(str, parse_image(CLIENT, text))) == (repository, reference)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("registry.example.com:5000/team/app:v1", "add --server registry.example.com:5000"),
        ("[::1]:5000/team/app:v1", "add --server"),
        ("docker://docker.io/library/alpine:3", "add --server docker.io"),
        ("staging.example.com/team/app:v1", "add --server staging.example.com"),
        ("https://registry.example.com@evil.example/team/app", "not a reference"),
        ("registry.example.com/odd:v1", "ambiguous"),
        (f"registry.example.com/@{DIGEST}", "incomplete"),
        ("team/app:", "incomplete"),
        ("team/app:v1@", "incomplete"),
    ],
)
def test_refused(text: str, message: str) -> None:
    with pytest.raises(click.UsageError, match=message):
        parse_image(CLIENT, text)


def test_unknown_host_stays_in_the_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert parse_repositories(CLIENT, "ghcr.io/team/app") == "ghcr.io/team/app"
    assert "ghcr.io is not the address of https://registry.example.com" in capsys.readouterr().err


def test_only_a_reading_command_takes_an_image_for_its_repository() -> None:
    assert repository_of(CLIENT, "registry.example.com/team/app:v1").value == "team/app"
    with pytest.raises(click.UsageError, match="whole repository"):
        parse_repositories(CLIENT, "registry.example.com/team/app:v1")


def test_glob_of_repositories_that_are_named_after_the_host_is_not_widened() -> None:
    assert parse_repositories(CLIENT, "registry.example.com/team/**") == "team/**"
    with pytest.raises(click.UsageError, match="ambiguous"):
        parse_repositories(CLIENT, "registry.example.com/**")


def test_host_of_a_local_region_selects_it(monkeypatch: pytest.MonkeyPatch) -> None:
    regions = {"http://127.0.0.1:7401": Mock(), "http://127.0.0.1:7403": Mock()}
    regions["http://127.0.0.1:7403"].name = "ap"
    monkeypatch.setattr("node.client.connection._local_regions", lambda: regions)
    client = Mock(server="http://127.0.0.1:7401", config=None)

    assert region_of(client, "127.0.0.1:7403/team/app:1") == "ap"
    assert region_of(client, "docker://localhost:7403/team/app:1") == "ap"
    assert region_of(client, "localhost:7403") == ""
    assert region_of(CLIENT, "127.0.0.1:7403/team/app:1") == ""
