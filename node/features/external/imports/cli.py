"""The commands `image import` and `image export`, which copy images into and out of the cluster."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from consensus.model.globs import Glob, RepositoryGlob
from consensus.model.projects import PROJECT_PATTERN
from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.options import yes_option
from node.client.output import json_option
from node.client.references import parse_repositories

if TYPE_CHECKING:
    from node.features.external.client.spec import RemoteRegistry
    from node.features.external.imports.run import CopyOptions

CONCURRENCY = 16

_HARBOR_FIELDS = ("step", "renamed", "provider", "resources_file")


def _checked_globs(patterns: Sequence[str], kind: object) -> tuple[str, ...]:
    for pattern in patterns:
        try:
            msgspec.convert(pattern, kind)
        except msgspec.ValidationError:
            raise click.BadParameter(f"{pattern!r} is not a valid name or glob") from None
    return tuple(patterns)


def glob_option(kind: object) -> Any:
    """Return the arguments of `click.option` for a repeatable option whose values must be globs of a kind."""

    def check(_: click.Context, __: click.Parameter, patterns: tuple[str, ...]) -> tuple[str, ...]:
        return _checked_globs(patterns, kind)

    return {"metavar": "GLOB", "multiple": True, "callback": check}


def _copy_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the options that are fields of `CopyOptions` and that both commands have."""
    options = (
        click.option(
            "--tag", "tags", help="Copy only these tags, with their signatures. Repeatable.", **glob_option(Glob)
        ),
        click.option(
            "--concurrency",
            metavar="N",
            type=click.IntRange(1, 64),
            default=CONCURRENCY,
            show_default=True,
            help="The number of transfers and other requests in progress at a time.",
        ),
        click.option("--dry-run", is_flag=True, help="Report what would be copied, and change nothing."),
    )
    for option in reversed(options):
        command = option(command)
    return command


def _project_names(_: click.Context, __: click.Parameter, pairs: tuple[str, ...]) -> dict[str, str]:
    names = {}
    for pair in pairs:
        old, _separator, new = pair.partition("=")
        if not (re.fullmatch(PROJECT_PATTERN, old) and re.fullmatch(PROJECT_PATTERN, new)):
            raise click.BadParameter("expected the names of two projects, such as library=harbor-library")
        names[old] = new
    return names


def _harbor_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add --from, and the options that need it."""
    options = (
        click.option(
            "--from", "product", type=click.Choice(["harbor"]), help="Use this product's API, and convert its settings."
        ),
        click.option(
            "--step", type=click.Choice(["projects", "images", "rules"]), help="With --from, the step to carry out."
        ),
        click.option(
            "--map-project",
            "renamed",
            metavar="OLD=NEW",
            multiple=True,
            callback=_project_names,
            help="With --from, rename a project in the first step. Repeatable.",
        ),
        click.option(
            "--identity-provider",
            "provider",
            metavar="NAME",
            default="",
            help="With --from, the LdapProvider or OidcProvider that has the source's users and groups.",
        ),
        click.option(
            "--resources-file",
            type=click.Path(dir_okay=False, path_type=Path),
            help="With --from, also write the plan's resources to this new YAML file.",
        ),
        yes_option,
    )
    for option in reversed(options):
        command = option(command)
    return command


def _import_from_harbor(client: ApiClient, source: RemoteRegistry, copy: CopyOptions, fields: dict[str, Any]) -> None:
    from node.features.external.imports.harbor.migration import HarborOptions, Migration

    Migration(client, source, copy, HarborOptions(**fields)).run()


def _check_harbor_options(url: str, options: dict[str, Any], harbor_options: dict[str, Any]) -> None:
    if options["prefix"] or url.startswith("oci:"):
        raise click.UsageError("--from harbor takes neither a layout nor --prefix; rename projects with --map-project")
    if options["reset_times"]:
        raise click.UsageError("--from harbor does not need --reset-times, because copied tags follow Harbor's times")
    if not (harbor_options["step"] or options["dry_run"]):
        raise click.UsageError(
            "--from harbor needs --dry-run, which shows the whole plan, or one step at a time: --step projects, "
            "--step images, and at the end --step rules"
        )


@click.command("import")
@click.argument("url")
@click.option("--repository", "repositories", help="Copy only these. Repeatable.", **glob_option(RepositoryGlob))
@_harbor_options
@click.option("--prefix", metavar="PREFIX", default="", help="Import each REPOSITORY as PREFIX/REPOSITORY.")
@_copy_options
@click.option("--overwrite", is_flag=True, help="Also replace what clients have changed or deleted in Meridian.")
@click.option("--copy-deleted", is_flag=True, help="Also copy the tags and images that were deleted in Meridian.")
@click.option("--keep-existing-tags", is_flag=True, help="Do not even move the tags that an earlier import has set.")
@click.option("--reset-times", is_flag=True, help="Also give the source's times to the tags that Meridian already has.")
@click.option("--trust-lists", is_flag=True, help="Accept lists that look cut short, or that are missing.")
@click.option("--source-username", "username", metavar="NAME", default="", help="The user name for the source.")
@click.option("--source-password-stdin", "has_stdin", is_flag=True, help="Read its password from standard input.")
@click.option(
    "--source-ca",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="PEM file of the CA that signed the source's TLS certificate.",
)
@click.option(
    "--source-token-host",
    "token_hosts",
    metavar="HOST",
    multiple=True,
    help="Another host whose token service may receive the source's credentials. Repeatable.",
)
@pass_client
@json_option
def import_images(
    client: ApiClient,
    /,
    *,
    url: str,
    username: str,
    has_stdin: bool,
    source_ca: Path | None,
    token_hosts: tuple[str, ...],
    product: str | None,
    yes: bool,
    **options: Any,
) -> None:
    """Copy images from another registry or an OCI layout.

    URL is the address of a registry, or oci:DIRECTORY. Every tag is copied with its platforms, signatures and other
    referrers, and no digest changes. Run the command again to resume it or to catch up: it copies only what Meridian
    lacks. It ends by verifying the digests. It exits with code 1 if any image failed, and with 3 if the source cannot
    confirm that it has listed every image.

    An import does not undo what clients have done in Meridian. It moves only the tags that an import has set, copies
    nothing that was deleted, and lists what it has left alone.

    The counterpart of this command is `meridian image export`.

    The source's password comes from standard input or $MERIDIAN_SOURCE_PASSWORD. Without --source-username, the login
    of `docker login` is used, or your AWS credentials for Amazon ECR. If the source has no catalog, name each
    repository with --repository.

    With --from harbor, the move has three steps. `projects` creates the projects with their members, robots and
    admission policies. `images` copies the images with their push and pull times. `rules` turns on retention, tag
    rules, quotas and webhooks. Each step shows its plan first, asks on a terminal, and is safe to repeat.

    \b
    Examples:
      meridian image import https://old.example.com --dry-run
      meridian image import https://old.example.com --repository 'team/**' --tag 'v*'
      meridian image import docker.io --repository library/alpine --tag '3.*' --prefix hub
      meridian image import https://harbor.example.com --from harbor --dry-run
      meridian image import https://harbor.example.com --from harbor --step projects
      meridian image import oci:/media/usb/images
    """
    from node.features.external.imports.run import CopyOptions, run_import
    from node.features.external.imports.source import source_registry

    if not re.fullmatch(r"([a-z0-9]+((\.|__?|-+|/)[a-z0-9]+)*/?)?", options["prefix"]):
        raise click.BadParameter("expected the start of a repository name, such as team/old", param_hint="'--prefix'")
    options["prefix"] = options["prefix"].rstrip("/")
    harbor_options = {name: options.pop(name) for name in _HARBOR_FIELDS}
    if product:
        _check_harbor_options(url, options, harbor_options)
    elif any(harbor_options.values()):
        raise click.UsageError("--step, --map-project, --identity-provider and --resources-file need --from harbor")
    if options["overwrite"] and options["keep_existing_tags"]:
        raise click.UsageError("--overwrite and --keep-existing-tags contradict each other")

    if url.startswith("oci:"):
        run_import(client, Path(url.removeprefix("oci:")), CopyOptions(**options))
        return

    source = source_registry(url, username, source_ca, token_hosts, has_stdin=has_stdin)
    if product:
        _import_from_harbor(client, source, CopyOptions(**options), harbor_options | {"yes": yes})
    else:
        run_import(client, source, CopyOptions(**options))


@click.command("export")
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@click.option("--repository", "repositories", metavar="GLOB", multiple=True, help="Copy only these. Repeatable.")
@_copy_options
@pass_client
@json_option
def export_layout(client: ApiClient, /, *, directory: Path, **options: Any) -> None:
    """Copy images to an OCI layout, for a closed network.

    DIRECTORY must be new, empty or an OCI layout. Each image gets the name REPOSITORY:TAG, and keeps its platforms,
    signatures and other referrers. Run the command again to resume it or to add newer images. Load the layout with
    `meridian image import oci:DIRECTORY`, skopeo or oras.

    \b
    Example:
      meridian image export /media/usb/images --repository 'prod/**' --tag 'v2.*'
    """
    from node.features.external.imports.run import CopyOptions, run_export

    repositories = [parse_repositories(client, text) for text in options["repositories"]]
    options["repositories"] = _checked_globs(repositories, RepositoryGlob)
    run_export(client, directory, CopyOptions(**options))
