"""The forms of Docker's configuration file, and their use by commands."""

from __future__ import annotations

import base64
import json
import os
from pathlib import Path

import pytest

from node.access import IDENTITY_TOKEN
from node.client.connection import open_client
from node.client.docker_config import NOT_FOUND, find_credentials
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

HOST = "registry.example:5000"
HUB = ("docker.io", "index.docker.io", "registry-1.docker.io")
HELPER = f"""#!/bin/sh
server=$(cat)
case $0 in
*-store) printf '{{"Username": "store", "Secret": "%s"}}' "$server" ;;
*-token) echo '{{"Username": "<token>", "Secret": "refresh"}}' ;;
*-empty) echo '{NOT_FOUND}'; exit 1 ;;
*) echo 'the secret'; exit 3 ;;
esac
"""


def auth(text: str) -> dict[str, str]:
    return {"auth": base64.b64encode(text.encode()).decode()}


def save(path: Path, settings: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(settings if isinstance(settings, str) else json.dumps(settings))


def login_for(*hosts: str) -> tuple[str, str] | None:
    found = find_credentials(hosts)
    return found and (found.username, found.secret)


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The path of Docker's file. The helpers `store`, `token`, `empty` and `broken` are installed."""
    for name in ("store", "token", "empty", "broken"):
        (tmp_path / f"docker-credential-{name}").write_text(HELPER)
        (tmp_path / f"docker-credential-{name}").chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    for name, directory in (("DOCKER_CONFIG", "docker"), ("XDG_CONFIG_HOME", "config"), ("XDG_RUNTIME_DIR", "run")):
        monkeypatch.setenv(name, str(tmp_path / directory))
    for name in ("DOCKER_AUTH_CONFIG", "REGISTRY_AUTH_FILE"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path / "docker/config.json"


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"auths": {HOST: auth("a:b:c\0")}}, ("a", "b:c")),
        ({"auths": {HOST: {"auth": "YTpi\nYw==\n"}}}, ("a", "bc")),
        ({"auths": {HOST: {"username": "a", "password": "b", "auth": None}}}, ("a", "b")),
        ({"auths": {HOST: {"username": "x", "password": "y", **auth("a:b")}}}, ("a", "b")),
        ({"Auths": {HOST: {"IdentityToken": "t", **auth("a:")}}}, (IDENTITY_TOKEN, "t")),
        ({"auths": {HOST: {"registrytoken": "t", **auth("a:b")}}, "credsStore": "store"}, ("", "t")),
        ({"auths": {f"https://{HOST}/v2/": auth("a:b")}}, ("a", "b")),
        ({"auths": {f"{HOST}/team": auth("a:b")}}, ("a", "b")),
        ({"auths": {f"{HOST}/team": auth("x:y"), f"http://{HOST}": auth("a:b")}}, ("a", "b")),
        ({"auths": {f"http://{HOST}": auth("x:y"), HOST: auth("a:b")}}, ("a", "b")),
        ({"auths": {"registry.example": auth("a:b"), f"evil/{HOST}": auth("a:b"), f"{HOST}0": auth("a:b")}}, None),
        ({"auths": {HOST: {}, "other": {"auth": "?"}}, "credHelpers": None}, None),
        ({"credsStore": "store"}, ("store", HOST)),
        ({"credsStore": "store", "auths": {HOST: auth("x:y")}}, ("store", HOST)),
        ({"credsStore": "store", "credHelpers": {HOST: "token"}}, (IDENTITY_TOKEN, "refresh")),
        ({"credsStore": "store", "credHelpers": {HOST: ""}, "auths": {HOST: auth("a:b")}}, ("a", "b")),
        ({"credsStore": "empty", "credHelpers": {"other": "broken"}}, None),
        (json.dumps({"auths": {HOST: auth("a:b")}}) + "\n}", ("a", "b")),
        ("", None),
    ],
)
def test_every_form_of_the_file(
    config: Path, settings: object, expected: tuple[str, str] | None, capsys: pytest.CaptureFixture[str]
) -> None:
    save(config, settings)
    assert (login_for(HOST), capsys.readouterr().err) == (expected, "")


@pytest.mark.parametrize("key", [*HUB, "https://index.docker.io/v1/", "https://registry-1.docker.io/v2/"])
def test_names_of_docker_hub(config: Path, key: str) -> None:
    unrelated = {"https://index.docker.io/v1/refresh-token": auth("x:y")}  # Docker Desktop's browser login saves it.
    save(config, {"auths": {**unrelated, key: auth("a:b")}})
    assert login_for(*HUB) == ("a", "b")
    save(config, {"credHelpers": {key: "store"}})
    assert login_for(*HUB) == ("store", "https://index.docker.io/v1/")


def test_precedence_of_variables_and_files(config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for path in (tmp_path / "config/containers/auth.json", tmp_path / "run/containers/auth.json", config):
        save(path, {"auths": {HOST: auth(f"file:{path}")}})
        assert login_for(HOST) == ("file", str(path))

    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(tmp_path / "named.json"))
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", json.dumps({"auths": {"inline.example": auth("inline:b")}}))
    assert login_for(HOST) == ("file", str(config))
    save(tmp_path / "named.json", {"auths": {HOST: auth("named:b"), "inline.example": auth("named:b")}})
    assert (login_for(HOST), login_for("inline.example")) == (("named", "b"), ("inline", "b"))


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ('{"auths": "the secret', "invalid JSON"),
        ({"auths": ["the secret"]}, "expected a JSON object"),
        ({"auths": {HOST: {"username": 1}}}, "expected a JSON string"),
        ({"auths": {HOST: auth("the secret")}}, "not USER:PASSWORD"),
        ({"credsStore": "absent"}, "cannot run docker-credential-absent"),
        ({"credsStore": "broken"}, "exit code 3"),
    ],
)
def test_an_unusable_file_is_reported(
    config: Path, settings: object, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    save(config, settings)
    assert login_for(HOST) is None
    warning = capsys.readouterr().err
    assert (reason in warning, str(config) in warning, "the secret" in warning) == (True, True, False)


@pytest.mark.e2e
async def test_commands_use_the_login_of_docker(terminal: Terminal, config: Path) -> None:
    await terminal.node.admin.node.push_image("app", "v1")
    name, key = await terminal.node.robot("ci", "writer")
    headers, session = await terminal.node.log_in(await terminal.node.user("alice", "writer"))
    host = terminal.url.removeprefix("http://")

    for entry, principal in (
        (auth(f"{name}:{key}"), "robot:ci"),
        ({"identitytoken": key}, "robot:ci"),
        ({"identitytoken": session, **auth("alice:")}, "user:alice"),
        ({"registrytoken": headers["authorization"].removeprefix("Bearer ")}, "user:alice"),
    ):
        save(config, {"auths": {host: entry}})
        identity = await terminal.json(f"whoami --server {host}")
        assert (identity["principal"], identity["credentials"]) == (principal, str(config))
        assert (await terminal.json(f"image export layout --repository app --server {host}"))["verified_tags"] == 1
        imported = await terminal.json(f"image import {host} --repository app --prefix copy --server {host}")
        assert imported["verified_tags"] == 1

    save(config, {"auths": {host: auth(f"{name}:wrong")}})
    assert str(config) in await terminal.run(f"whoami --server {host}", code=1)
    await terminal.log_in((name, key))
    assert await terminal.principal() == "robot:ci"


def test_the_login_of_docker_is_not_sent_without_tls(config: Path) -> None:
    save(config, {"auths": {HOST: auth("a:b")}})
    for scheme, is_sent in (("http", False), ("https", True)):
        client = open_client(f"{scheme}://{HOST}")
        assert bool(client.credentials()) == is_sent
        client.close()
