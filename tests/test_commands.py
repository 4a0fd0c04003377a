"""Checks that apply to every command of the CLI. docs/reference/cli.md describes the conventions."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from node.cli.main import cli
from node.cli.tree import COMMANDS, summary_of
from node.client.options import Duration, Size

Tree = dict[str, click.Command]

TEST_TOOLS = ("lab",)
SERVER_LIBRARIES = {
    *("aioboto3", "aiohttp", "argon2", "botocore", "cel_expr_python", "grpc", "httptools", "jinja2", "joserfc"),
    *("ldap3", "opentelemetry", "prometheus_client", "pysyncobj", "starlette", "uvloop", "chaos"),
}


def _walk(group: click.Group, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        yield prefix + name, command
        if isinstance(command, click.Group):
            yield from _walk(command, f"{prefix}{name} ")


@pytest.fixture(scope="module")
def tree() -> Tree:
    """Every command by the words after `meridian`."""
    return dict(_walk(cli))


def _options(tree: Tree) -> Iterator[tuple[str, click.Option]]:
    for path, command in tree.items():
        for parameter in command.params:
            if isinstance(parameter, click.Option):
                yield path, parameter


def _run(arguments: str, code: int = 0) -> str:
    result = CliRunner().invoke(cli, arguments)
    assert result.exit_code == code, result.output
    return result.output


def _modules_loaded_by(program: str) -> set[str]:
    output = subprocess.check_output([sys.executable, "-c", f"{program}; import sys; print(*sys.modules)"], text=True)
    return set(output.splitlines()[-1].split())


def test_every_callback_accepts_the_parameters_of_its_command(tree: Tree) -> None:
    """Click passes options by name, so mypy cannot see a mismatch, and the command would crash when it is run."""
    for command in (cli, *tree.values()):
        assert command.callback is not None
        names = {str(parameter.name): None for parameter in command.params if parameter.expose_value}
        inspect.signature(command.callback).bind_partial(**names)


def test_declarations_match_their_commands(tree: Tree) -> None:
    assert len({declaration.path for declaration in COMMANDS}) == len(COMMANDS)
    for declaration in COMMANDS:
        assert declaration.summary == summary_of(tree[declaration.path])
        assert declaration.section or " " in declaration.path


def test_help_shows_whole_summaries(tree: Tree) -> None:
    for path, command in tree.items():
        summary = summary_of(command)
        parent_help = _run(f"{path.rpartition(' ')[0]} --help")
        is_listed = "".join(summary.split()) in "".join(parent_help.split())
        assert is_listed == (not command.hidden), path


def test_each_flag_has_one_name_and_one_kind_of_value(tree: Tree) -> None:
    forms = defaultdict(set)
    for path, option in _options(tree):
        (flag,) = [name for name in option.opts if name.startswith("--")]
        if not path.startswith(TEST_TOOLS):
            forms[flag].add((*option.opts, option.is_flag, isinstance(option.type, click.Path)))

    assert {flag: variants for flag, variants in forms.items() if len(variants) > 1} == {}


def test_durations_and_sizes_use_the_shared_types(tree: Tree) -> None:
    for path, option in _options(tree):
        flag = option.opts[0]
        assert not re.search(r"-(ms|seconds|minutes|hours|days|\w*bytes)$", flag), path

        words = set(re.split("[-_]", f"{flag}-{option.name}"))
        if words & {"ttl", "timeout", "interval", "delay", "duration", "overlap", "seconds", "ms"}:
            assert isinstance(option.type, Duration), (path, flag)
        if words & {"size", "bytes"}:
            assert isinstance(option.type, Size), (path, flag)


def test_help_loads_only_declarations() -> None:
    loaded = _modules_loaded_by("from node.cli.main import cli; cli(['--help'], standalone_mode=False)")
    assert not loaded & {*SERVER_LIBRARIES, "asyncio", "cryptography", "httpx", "rich", "sqlite3", "node.client"}

    feature_modules = [name for name in loaded if name.startswith("node.features.") and name.count(".") > 3]
    assert {name.rpartition(".")[2] for name in feature_modules} == {"feature"}


@pytest.mark.e2e
def test_commands_do_not_load_the_libraries_of_the_server() -> None:
    modules = {command.location.partition(":")[0] for command in COMMANDS if command.location.startswith("node.")}
    modules |= {"node.client.docker", "node.features.identity.access.cli.sso"}
    assert _modules_loaded_by(f"import {', '.join(modules)}") & {*SERVER_LIBRARIES, "httpx", "rich"} == set()


def test_httpx_does_not_load_its_own_cli() -> None:
    loaded = _modules_loaded_by("from node.cli.main import _skip_needless_work; _skip_needless_work(); import httpx")
    assert not loaded & {"rich", "pygments"}


def test_commands_for_this_machine_do_not_load_cryptography() -> None:
    program = "import node.cli.groups, node.cli.config, node.cli.local, node.features.operations.members.cli.node"
    assert "cryptography" not in _modules_loaded_by(program)
