"""The commands `image block` and `image unblock`."""

from __future__ import annotations

import contextlib
import sys

import click
from msgspec.structs import replace

from consensus.errors import InvalidName
from consensus.model.names import Digest
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import can_ask, yes_option
from node.client.output import json_option, show_json
from node.client.references import find_images, parse_image
from node.client.revocations import Unconfirmed
from node.features.identity.pulls.cli import show_consumers
from node.features.security.admission.blocks import messages
from node.features.security.admission.blocks.api import (
    BlockRequest,
    BlockSelector,
    UnblockRequest,
    block_image,
    unblock_image,
)


@click.command("block")
@click.argument("image")
@click.option("--reason", required=True, metavar="TEXT", help="One line that clients get with each refusal.")
@click.option("--roll-back", is_flag=True, help="Also move each tag of the image back to its last admitted image.")
@click.option("--dry-run", is_flag=True, help="Show the consumers and the tags, and change nothing.")
@yes_option
@pass_client
@json_option
def block(
    client: ApiClient, *, image: str, reason: str, roll_back: bool, dry_run: bool, yes: bool, as_json: bool
) -> None:
    """Stop all pulls of an image in every region.

    IMAGE is REPOSITORY:TAG or REPOSITORY@DIGEST, which covers that repository, or a whole or short digest, which covers
    every repository that you maintain. The block also stops the image's platforms and the indexes that contain it.
    Running containers are not stopped.

    It first shows the consumers and the tags, and asks on a terminal. A tag that cannot be rolled back stays blocked.
    The exit code is 3 if a member has not confirmed the block, or if the target of a mirror may have the image.

    \b
    Examples:
      meridian image block sha256:4f1c0a9be2d7 --reason "Leaks a key, see INC-42" --roll-back
      meridian image block team/app:v2 --reason "Corrupts the database" --yes
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    selector = _select(client, image)
    request = BlockRequest(selector.reference, selector.repository, reason=reason, roll_back=roll_back)
    preview = client.call(block_image, replace(request, dry_run=True))

    must_ask = not (dry_run or yes) and can_ask()
    if must_ask or not as_json:
        with contextlib.redirect_stdout(sys.stderr if as_json else sys.stdout):
            if preview.consumers:
                show_consumers(preview.consumers)
            if must_ask or dry_run:
                click.echo("\n".join(messages.describe_block(preview)))
    if must_ask and not click.confirm("Block the image?", err=True):
        raise click.ClickException("nothing was blocked")

    result = preview if dry_run else client.call(block_image, replace(request, reference=preview.digest))
    if as_json:
        show_json(replace(result, consumers=preview.consumers))
    elif not dry_run:
        click.echo("\n".join(messages.describe_block(result)))
        click.echo(f"To undo the block, run: meridian image unblock {messages.reference_of(result)}")
    if result.mirrors and not dry_run:
        raise Unconfirmed("the block does not reach the targets of mirrors")


@click.command("unblock")
@click.argument("image")
@pass_client
@json_option
def unblock(client: ApiClient, image: str, as_json: bool) -> None:
    """Allow pulls of a blocked image again.

    A digest alone lifts all of the image's blocks that you may change. Tags stay where they are, and the output has the
    commands that move them forward again. The exit code is 1 if another block still stops the image.

    \b
    Example:
      meridian image unblock sha256:4f1c0a9be2d7
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    selector = _select(client, image)
    result = client.call(unblock_image, UnblockRequest(selector.reference, selector.repository))
    if as_json:
        show_json(result)
    else:
        for sentence in messages.describe_unblock(result):
            click.echo(sentence)
    if result.remaining:
        raise click.ClickException(messages.describe_remaining(result))


def _select(client: ApiClient, image: str) -> BlockSelector:
    found = find_images(client, image)
    if found is None:
        repository, reference = parse_image(client, image)
        return BlockSelector(str(reference), repository.value)

    try:
        return BlockSelector(str(Digest.parse(found.digest)), found.repository or None)
    except InvalidName as error:
        raise click.ClickException(
            f"no repository that you may pull has the image {found.digest}; give a deleted image's whole "
            "digest with sha256:"
        ) from error
