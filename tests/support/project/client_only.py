"""Runs the CLI in a process that can import only the packages which `pip install .` installs.

The argument is a JSON object with the lists `modules` and `commands`. The script formats the help of every command,
imports the modules, and runs the command lines. It prints a JSON object with the `failed_imports`, and with the exit
code and the standard error of each of the `commands`.
"""

import importlib
import importlib.metadata
import io
import json
import sys
import sysconfig
import tomllib
from collections.abc import Iterable, Iterator
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import click
from packaging.requirements import Requirement


def installed_names(requirements: Iterable[str]) -> Iterator[str]:
    """Yield the entries of site-packages that belong to the requirements or to their dependencies."""
    for requirement in map(Requirement, requirements):
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            distribution = importlib.metadata.distribution(requirement.name)
            yield from (file.parts[0] for file in distribution.files or ())
            yield from installed_names(distribution.requires or ())


def block_other_packages() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    allowed = set(installed_names(project["dependencies"]))
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if entry.name not in allowed and (entry.is_dir() or entry.suffix in (".py", ".so")):
            sys.modules[entry.name.partition(".")[0]] = None  # type: ignore[assignment]


def format_every_help(context: click.Context) -> None:
    context.get_help()
    if isinstance(context.command, click.Group):
        for name in context.command.list_commands(context):
            command = context.command.get_command(context, name)
            assert command is not None
            format_every_help(click.Context(command, context, name))


def can_import(module: str) -> bool:
    try:
        importlib.import_module(module)
    except ImportError:
        return False
    return True


def run_command(line: str) -> tuple[object, str]:
    from node.cli.main import main

    sys.argv = ["meridian", *line.split()]
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()) as errors:
        try:
            main()
        except SystemExit as error:
            return error.code or 0, errors.getvalue()
    raise AssertionError("the CLI did not exit")


def main() -> None:
    request = json.loads(sys.argv[1])
    block_other_packages()
    from node.cli.main import cli

    format_every_help(click.Context(cli))
    failed_imports = [module for module in request["modules"] if not can_import(module)]
    commands = {line: run_command(line) for line in request["commands"]}
    sys.stdout.write(json.dumps({"failed_imports": failed_imports, "commands": commands}))


if __name__ == "__main__":
    main()
