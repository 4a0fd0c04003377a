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
from node.cli.tree import COMMANDS, summary_of, visible_paths
from node.client.options import Duration, Size

Tree = dict[str, click.Command]

STABLE_COMMANDS = {
    "": "login logout whoami status doctor events api serve version completion "
    "apply diff get edit delete explain export",
    "image": "list show check scan packages diff search promote replicate pin import export delete restore purge "
    "block unblock",
    "tag": "list history rollback delete restore",
    "repo": "list show update rename delete restore",
    "project": "list show create update delete usage add-member remove-member",
    "robot": "list show create rotate revoke delete",
    "user": "list create update delete",
    "retention": "run history undo",
    "webhook": "test history replay",
    "advisories": "setup status download import delete",
    "audit": "list checkpoint verify anomalies",
    "backup": "list create run verify restore",
    "cluster": "create token join upgrade recover rotate-ca",
    "node": "list update remove replace",
    "region": "drain undrain warm transfers dns",
    "drill": "list run show stop history evidence",
    "config": "init check show",
    "auth": "list switch can-i",
    "token": "list create revoke",
}
OPEN_GROUPS = ("local", "lab", "admin", "cluster token", "region dns", "image pin")
TEST_TOOLS = ("lab",)
SERVER_LIBRARIES = {
    *("aioboto3", "aiohttp", "argon2", "botocore", "cel_expr_python", "grpc", "httptools", "jinja2", "joserfc"),
    *("ldap3", "opentelemetry", "prometheus_client", "pysyncobj", "starlette", "uvloop", "zxcvbn", "chaos"),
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
        is_exception = flag == "--output" and path.endswith("drill evidence")  # A directory here, and else a format.
        if not (path.startswith(TEST_TOOLS) or is_exception):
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


def test_help_shows_exactly_the_stable_commands() -> None:
    expected = {f"{group} {name}".strip() for group, names in STABLE_COMMANDS.items() for name in names.split()}
    expected |= {*filter(None, STABLE_COMMANDS), *OPEN_GROUPS}

    prefixes = tuple(f"{group} " for group in OPEN_GROUPS)
    assert {path for path in visible_paths(cli, click.Context(cli)) if not path.startswith(prefixes)} == expected


@pytest.mark.parametrize(
    ("alias", "command"),
    [
        ("repo ls", "repo list"),
        ("node rm", "node remove"),
        ("token rm", "token revoke"),
        ("robot view", "robot show"),
        ("describe", "get"),
        ("rm", "delete"),
        ("image pin --ttl 1d app:v1", "image pin create"),
    ],
)
def test_alias_runs_its_command(alias: str, command: str) -> None:
    assert _run(f"{alias} --help") == _run(f"{command} --help")


@pytest.mark.parametrize(
    ("guess", "command"),
    [
        ("quota list", "get Quota"),
        ("webhook create", "explain Webhook"),
        ("retention list", "get RetentionPolicy"),
        ("role-bindings rm x", "delete RoleBinding NAME"),
        ("user show", "get User NAME"),
        ("images", "image list"),
        ("--server a:1 repos create", "login --docker"),
        ("get nodes", "node list"),
        ("create project x", "project create"),
        ("user add", "user create"),
        ("scan app:v1", "image scan"),
        ("auth login", "login"),
        ("repo tags", "tag list"),
        ("cluster status", "status"),
        ("regions", "status"),
        ("project members", "project show"),
        ("tag lsit", "tag list"),
        ("ps", "status"),
        ("config set x", "edit ClusterSettings"),
        ("tag lock x", "explain TagRule"),
        ("srve", "serve"),
        ("config chek", "config check"),
        ("tags team/app", "tag list"),
    ],
)
def test_near_miss_names_the_command(guess: str, command: str) -> None:
    assert f"`meridian {command}`" in _run(guess, code=2)


def test_unrelated_word_gets_the_list_of_commands() -> None:
    assert "Use one of these: create, list, revoke." in _run("token xyzzy", code=2)


@pytest.mark.parametrize("line", ["--server x://y repo list", "repo --server=x://y list", "repo list --server x://y"])
def test_connection_options_work_in_any_position(line: str) -> None:
    assert "invalid server 'x://y'" in _run(line, code=2)
    assert "--server" not in _run(f"{line} --help").partition("Options:")[2]


def test_help_loads_only_declarations() -> None:
    loaded = _modules_loaded_by("from node.cli.main import cli; cli(['--help'], standalone_mode=False)")
    assert not loaded & {*SERVER_LIBRARIES, "asyncio", "cryptography", "httpx", "rich", "apsw", "node.client"}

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
