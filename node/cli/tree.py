"""Builds the tree of commands from their declarations, and lists them by task without importing them."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from importlib import import_module
from typing import TYPE_CHECKING, Any

import click

from node.cli.platforms import LINUX_COMMANDS, unavailable_command
from node.cli.server_extra import require_extra
from node.cli.suggestions import singular, suggest
from node.features import enabled
from node.features.declaration import CliCommand

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

CONNECTION_OPTIONS = ("--server", "--ca", "--config")

# Each hidden alias stands for the first of these commands that its group has.
_ALIASES = {
    "ls": ("list", "get"),
    "rm": ("delete", "remove", "revoke"),
    "inspect": ("show", "get"),
    "view": ("show", "get"),
    "describe": ("show", "get"),
}
_NOT_RESOURCES = ("image", "tag", "repo", "node", "region", "event", "token", "backup")

# The order of the headings in the help of any group. Other headings follow these.
SECTIONS = (
    "Run",
    "Health",
    "Images",
    "Resources",
    "Access",
    "Security",
    "Operations",
    "Recovery",
)

COMMANDS = (
    CliCommand("serve", "node.cli.program:serve", "Run a node in the foreground.", "Run"),
    CliCommand("api", "node.cli.api:api", "Send a request to the management API, and print the response.", "Other"),
    CliCommand("version", "node.cli.program:version", "Print the Meridian and Python versions.", "Other"),
    CliCommand("completion", "node.cli.program:completion", "Generate a shell completion script.", "Other"),
    CliCommand("config", "node.cli.config:config", "Create, validate and print the node configuration.", "Run"),
    CliCommand("local", "node.cli.local:local", "Run a local cluster for evaluation and testing.", "Run"),
    CliCommand("cluster", "node.cli.groups:cluster", "Create, join, upgrade and recover a cluster.", "Operations"),
    CliCommand(
        "drill",
        "chaos.drills.cli:drill",
        "Run failover drills, and measure how fast the cluster recovers.",
        "Operations",
    ),
    CliCommand("lab", "chaos.lab.cli:lab", "Run a multi-region cluster over an emulated WAN on this machine.", "Run"),
    CliCommand("admin", "node.cli.groups:admin", "Run the tools for rare maintenance and repairs.", "Operations"),
    CliCommand(
        "admin clean-drill",
        "chaos.drills.cli:clean",
        "Delete the canary images of a drill whose runner was killed.",
        "Operations",
    ),
    *enabled.COMMANDS,
)


def summary_of(command: click.Command) -> str:
    """Return the first paragraph of a command's help, as one line."""
    paragraph = inspect.cleandoc(command.help or "").partition("\n\n")[0]
    return " ".join(paragraph.split())


class CommandGroup(click.Group):
    """A group with its own subcommands and those that are declared for its `path`, the words after `meridian`."""

    def __init__(self, *args: Any, path: str = "", **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._path = path
        self._declared: dict[str, CliCommand] = {}
        for declaration in COMMANDS:
            parent, _, name = declaration.path.rpartition(" ")
            if parent == path:
                self._declared[name] = declaration

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all subcommands, including the hidden ones."""
        return sorted({*self.commands, *self._declared})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return a subcommand, importing its module if necessary."""
        path = f"{self._path} {cmd_name}".strip()
        if path in LINUX_COMMANDS and sys.platform != "linux":
            return unavailable_command(path)

        command = self.commands.get(cmd_name)
        if cmd_name in self._declared:
            module, _, attribute = self._declared[cmd_name].location.partition(":")
            command = getattr(import_module(module), attribute)
        if command is None:
            return None
        if not isinstance(command, click.Group):
            if any(isinstance(option, click.Option) and option.hidden for option in command.params):
                command.epilog = "For the connection options, see `meridian --help`."
            return require_extra(path, command)

        return CommandGroup(
            cmd_name,
            path=path,
            commands=command.commands,
            callback=command.callback,
            params=command.params,
            help=command.help,
        )

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the group's arguments, and pass any leading connection options on to the subcommand."""
        count = 0
        while count < len(args) and args[count].partition("=")[0] in CONNECTION_OPTIONS:
            count += 1 if "=" in args[count] else 2
        options = args[:count]
        rest = args[count:]
        if rest[:1] == ["--"]:  # The options must not be left behind it.
            del rest[0]

        is_image_without_verb = any(":" in word or "/" in word for word in rest) and not rest[0].isalpha()
        has_only_options = not rest or (rest[0].startswith("-") and rest[0] not in ctx.help_option_names)
        creates_by_default = {"image pin": is_image_without_verb, "cluster token": has_only_options}
        if creates_by_default.get(self._path):
            rest.insert(0, "create")
        if not rest or rest[0] in ctx.help_option_names:
            return super().parse_args(ctx, rest)
        return super().parse_args(ctx, [rest[0], *options, *rest[1:]])

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the subcommand or alias in `args`. Raises UsageError with a suggestion if there is no such command."""
        names = self.list_commands(ctx)
        name = next((name for name in _ALIASES.get(args[0], ()) if name in names), args[0])
        words = [*self._path.split()[-1:], args[0], *_positional(args[1:])]

        takes_a_kind = not self._path and name in ("get", "delete") and len(words) > 1
        if takes_a_kind and not ctx.resilient_parsing:
            noun = "image" if ":" in words[1] else singular(words[1])
            if noun in _NOT_RESOURCES:
                command = _suggest(ctx, [noun, args[0]]) or f"`meridian {noun} --help`"
                raise click.UsageError(f"{words[1]!r} is not a kind of resource. Use {command}.", ctx)

        try:
            return super().resolve_command(ctx, [name, *args[1:]])
        except click.NoSuchCommand:
            visible = sorted(name for summaries in self._sections().values() for name in summaries)
            advice = _suggest(ctx, words)
            if advice in (None, f"`meridian {self._path}`"):
                advice = f"one of these: {', '.join(visible)}"
            raise click.UsageError(f"No such command {name!r}. Use {advice}.", ctx) from None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the visible subcommands under their headings. A long summary is wrapped, and never cut off."""
        width = max(map(len, self.list_commands(ctx)), default=0)
        for heading, summaries in self._sections().items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), summaries[name]) for name in sorted(summaries)])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the options and the names of the visible subcommands."""
        from click.shell_completion import CompletionItem

        completions = click.Command.shell_complete(self, ctx, incomplete)
        for summaries in self._sections().values():
            for name, summary in summaries.items():
                if name.startswith(incomplete):
                    completions.append(CompletionItem(name, help=summary))
        return sorted(completions, key=lambda completion: completion.value)

    def _sections(self) -> dict[str, dict[str, str]]:
        """Return the summaries of the visible subcommands, by heading and by name."""
        sections: dict[str, dict[str, str]] = {heading: {} for heading in SECTIONS}
        sections["Commands"] = {
            name: summary_of(command) for name, command in self.commands.items() if not command.hidden
        }
        for name, declaration in self._declared.items():
            summaries = sections.setdefault(declaration.section or "Commands", {})
            summaries[name] = declaration.summary

        return {heading: summaries for heading, summaries in sections.items() if summaries}


def visible_paths(command: click.Command, ctx: click.Context) -> Iterator[str]:
    """Yield the words of every visible group and command below `command`. This imports all of them."""
    if not isinstance(command, click.Group):
        return

    for name in command.list_commands(ctx):
        subcommand = command.get_command(ctx, name)
        if subcommand and not subcommand.hidden:
            yield name
            yield from (f"{name} {path}" for path in visible_paths(subcommand, ctx))


def _suggest(ctx: click.Context, words: list[str]) -> str | None:
    return suggest(words, list(visible_paths(ctx.find_root().command, ctx)))


def _positional(args: list[str]) -> Iterator[str]:
    """Yield the arguments that are neither an option nor possibly its value."""
    for previous, word in zip(["", *args], args, strict=False):
        may_be_value = previous.startswith("-") and "=" not in previous
        if not (word.startswith("-") or may_be_value):
            yield word
