"""Tests for the help, errors, completion and `config` commands of the CLI. None of them needs a node."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from node.config.loader import key_types, load, load_with_origins, section_types
from tests.support.cli import MERIDIAN, clean_environment, fails, meridian, succeeds

HEAVY_MODULES = {
    *("aiohttp", "asyncio", "cryptography", "grpc", "httpx", "logging", "opentelemetry", "prometheus_client"),
    *("pysyncobj", "rich", "apsw", "starlette", "uvloop"),
}


def test_help_lists_commands_and_exit_codes(tmp_path: Path) -> None:
    text = succeeds(tmp_path, "--help")
    for name in ("serve", "local", "config", "node", "version", "repo", "tag", "image", "completion", "apply"):
        assert re.search(rf"^  {name}\b", text, re.MULTILINE), name
    assert "Exit codes: 0 done, 1 failed" in text


def test_missing_command_prints_help_and_fails(tmp_path: Path) -> None:
    result = meridian(cwd=tmp_path)
    assert result.returncode == 2
    assert "Images:" in result.stderr


def test_usage_error_is_reported_in_one_line(tmp_path: Path) -> None:
    assert "No such command 'srve'" in fails(tmp_path, 2, "srve")
    assert "Missing argument 'REPOSITORY'. (see `meridian tag list --help`)" in fails(tmp_path, 2, "tag", "list")
    assert "No such option" in fails(tmp_path, 2, "config", "show", "--jsn")


def test_configuration_error_is_reported_in_one_line(tmp_path: Path) -> None:
    file = tmp_path / "broken.toml"
    file.write_text("[node]\nregion = 7\n")
    expected = f"{file}: [node] region: expected a string matching [a-z][a-z0-9-]{{0,31}}, got 7"
    for command in (["serve"], ["config", "check"], ["admin", "node-status"]):
        assert fails(tmp_path, 2, *command, "--config", str(file)) == expected
    assert fails(tmp_path, 2, "config", "show", MERIDIAN_CONFIG=str(file)) == expected


def test_version_imports_no_heavy_modules(tmp_path: Path) -> None:
    """Few imports keep the start-up fast. The benchmarks measure the time itself."""
    command = [MERIDIAN[0], "-X", "importtime", *MERIDIAN[1:], "version"]
    result = subprocess.run(
        command, cwd=tmp_path, env=clean_environment({}), capture_output=True, text=True, check=True
    )
    loaded = {line.rpartition("|")[2].strip() for line in result.stderr.splitlines()}
    assert {"click", "node.config.loader"} <= loaded
    assert not loaded & HEAVY_MODULES
    assert len(loaded) < 300, "the command normally imports about 200 modules"


def test_version_text_matches_json(tmp_path: Path) -> None:
    versions = json.loads(succeeds(tmp_path, "version", "--json"))
    assert succeeds(tmp_path, "version") == f"meridian {versions['meridian']} (Python {versions['python']})\n"


def test_version_option_prints_the_same_as_the_command(tmp_path: Path) -> None:
    assert succeeds(tmp_path, "--version") == succeeds(tmp_path, "version")


def test_closed_output_pipe_prints_no_traceback(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with subprocess.Popen(
        [*MERIDIAN, "config", "check"], env=clean_environment({}), cwd=tmp_path, stdout=writer, stderr=subprocess.PIPE
    ) as process:
        os.close(writer)
        assert process.communicate(timeout=30)[1] == b""


def test_table_has_borders_on_a_terminal(tmp_path: Path) -> None:
    controller, terminal = os.openpty()
    command = [*MERIDIAN, "local", "status"]
    environment = clean_environment({"TERM": "xterm", "COLUMNS": "100"})
    with subprocess.Popen(command, env=environment, cwd=tmp_path, stdout=terminal) as process:
        os.close(terminal)
        assert process.wait(60) == 0
    shown = os.read(controller, 65536).decode()
    os.close(controller)
    assert "REGION" in shown
    assert "\u2500" in shown
    assert "stopped" in shown


# --- completion ---


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_script_is_valid(shell: str, tmp_path: Path) -> None:
    script = succeeds(tmp_path, "completion", shell)
    assert f"_MERIDIAN_COMPLETE={shell}_complete" in script
    if program := shutil.which(shell):
        subprocess.run([program, "-n"], input=script, text=True, check=True)


def test_completion_finds_commands_and_options(tmp_path: Path) -> None:
    def complete(words: str) -> list[str]:
        count = str(len(words.split(" ")) - 1)
        out = succeeds(tmp_path, _MERIDIAN_COMPLETE="bash_complete", COMP_WORDS=words, COMP_CWORD=count)
        return [line.partition(",")[2] for line in out.splitlines()]

    assert complete("meridian l") == ["lab", "local", "login", "logout"]
    assert complete("meridian local st") == ["start", "status", "stop"]
    assert "--json" in complete("meridian repo list --")


# --- config ---


def test_config_init_requires_logins_and_writes_every_other_key_commented_out(tmp_path: Path) -> None:
    file = tmp_path / "meridian.toml"
    assert "user create NAME --role admin" in succeeds(tmp_path, "config", "init", "meridian.toml")
    assert file.read_text() == succeeds(tmp_path, "config", "init")
    assert [key for key, origin in load_with_origins(file, {}).origins.items() if origin != "default"] == ["auth.mode"]
    uncommented = re.sub(r"^#([a-z0-9_]+ = |\[cluster\])", r"\1", file.read_text(), flags=re.MULTILINE)
    document = tomllib.loads(uncommented)
    assert {section: set(keys) for section, keys in document.items()} == {
        name: set(key_types(kind)) for name, kind in section_types().items()
    }
    file.write_text(uncommented.replace('\naddress = ""', '\naddress = "10.0.0.1"'))  # [cluster] needs this key.
    load(file, {})


def test_config_init_secures_an_address_beyond_loopback(tmp_path: Path) -> None:
    assert "user create NAME --role admin" in succeeds(tmp_path, "config", "init", "a.toml", "--listen", "0.0.0.0:443")
    config = load(tmp_path / "a.toml", {})
    assert (config.auth.mode, config.listen.tls_key) == ("rbac", str(tmp_path / "registry.key"))


def test_config_init_does_not_overwrite_a_file(tmp_path: Path) -> None:
    (tmp_path / "here.toml").write_text("mine")
    assert (
        fails(tmp_path, 1, "config", "init", "here.toml")
        == "here.toml already exists; remove it or choose another path"
    )
    assert (tmp_path / "here.toml").read_text() == "mine"
    assert "the directory nowhere does not exist" in fails(tmp_path, 1, "config", "init", "nowhere/x.toml")


def test_config_check_describes_each_key_and_its_origin(tmp_path: Path) -> None:
    (tmp_path / "meridian.toml").write_text('[node]\nregion = "eu"\n')
    text = succeeds(tmp_path, "config", "check", MERIDIAN_NODE_NAME="n7")
    assert (
        'region = "eu"\n    The name of the region that this node belongs to. '
        "Accepts a string matching [a-z][a-z0-9-]{0,31}. (from file)"
    ) in text
    assert re.search(r'name = "n7"\n .*\(from MERIDIAN_NODE_NAME\)', text)
    assert re.search(r"page_size = 1000\n .* at least 1 and at most 100000\. \(from default\)", text)
    assert text.endswith("the configuration is valid\n")


@pytest.mark.parametrize("command", ["check", "init"])
def test_description_and_accepted_values_are_separate_sentences(command: str, tmp_path: Path) -> None:
    text = succeeds(tmp_path, "config", command)
    assert "The maximum number of headers in a request. Accepts a whole number at least 1." in text
    assert ".;" not in text


def test_config_check_prints_json(tmp_path: Path) -> None:
    rows = json.loads(succeeds(tmp_path, "config", "check", "--json", MERIDIAN_LIMITS_UPLOADS="3"))
    (row,) = [row for row in rows if (row["section"], row["key"]) == ("limits", "uploads")]
    assert (row["value"], row["origin"]) == (3, "MERIDIAN_LIMITS_UPLOADS")
    assert row["meaning"].startswith("The maximum number of open uploads on this node")
    assert row["accepts"] == "a whole number at least 1"


def test_config_show_prints_a_loadable_configuration(tmp_path: Path) -> None:
    text = succeeds(
        tmp_path, "config", "show", MERIDIAN_NODE_REGION="ap", MERIDIAN_NODE_DATA_DIR='/\U0001f600ä "\x7f\\'
    )
    (tmp_path / "shown.toml").write_text(text)
    shown = load(tmp_path / "shown.toml", {}).node
    assert (shown.region, shown.data_dir) == ("ap", '/\U0001f600ä "\x7f\\')
    values = json.loads(succeeds(tmp_path, "config", "show", "--json", "--config", "shown.toml"))
    assert values == tomllib.loads(text)


# --- queries without a running node ---


def test_unreachable_node_is_reported(tmp_path: Path) -> None:
    unreachable = {"MERIDIAN_LISTEN_ADMIN": "127.0.0.1:9", "MERIDIAN_LISTEN_ADDRESS": "127.0.0.1:10"}
    assert "http://127.0.0.1:9: request failed" in fails(tmp_path, 1, "admin", "node-status", **unreachable)
    without_a_server = fails(tmp_path, 1, "repo", "list", **unreachable)
    assert "http://127.0.0.1:10: request failed" in without_a_server
    assert "`meridian login`" in without_a_server
    assert "https://[::1]:9: request failed" in fails(tmp_path, 1, "repo", "list", "--server", "https://[::1]:9")
    assert "Invalid port" in fails(tmp_path, 1, "repo", "list", "--server", "http://[::1")


def test_state_hash_fails_without_a_state(tmp_path: Path) -> None:
    assert "there is no state in" in fails(tmp_path, 1, "admin", "hash")


def test_tag_list_rejects_invalid_repository_name(tmp_path: Path) -> None:
    assert fails(tmp_path, 1, "tag", "list", "No Such").startswith("invalid repository: ")
