"""The console's actions that block and unblock an image."""

from __future__ import annotations

from collections.abc import Iterator

from starlette.responses import Response

from node.console.client import Refusal
from node.console.rendering import image_path, short_digest
from node.console.routing import PageGroup
from node.console.view import View
from node.features.identity.pulls.consumers import ImageConsumers
from node.features.identity.pulls.queries import CONSUMER_DAYS
from node.features.security.admission.blocks import api, messages
from node.units import format_count

MAX_CONSUMERS = 10

PAGES = PageGroup(__file__)


@PAGES.post("/block-image")
async def block_image(view: View) -> Response:
    """Show the consumers and the tags of the image that the user saw, and then block it."""
    request = api.BlockRequest(
        view["digest"],
        None if view["everywhere"] else view["repository"],
        reason=view["reason"].strip(),
        roll_back=bool(view["roll_back"]),
        dry_run=not view.form.get("confirmed"),
    )
    result = await view.api.call(api.block_image, request)

    image = short_digest(result.digest)
    back = image_path(view["repository"], result.digest)
    effects = [*messages.describe_block(result), *_describe_consumers(result.consumers)]
    moved = sum(result.roll_back and tag.target is not None for tag in result.tags)
    tags = f"Rolled back {moved} of {format_count(len(result.tags), 'tag')}." if result.roll_back else ""
    return view.confirm(f"Block {image}?", "Block", back, effects) or view.redirect(back, f"Blocked {image}. {tags}")


@PAGES.post("/unblock-image")
async def unblock_image(view: View) -> Response:
    """Lift all of the image's blocks that the user may change."""
    back = image_path(view["repository"], view["digest"])
    effects = ["Clients can pull it again from every repository. Its tags stay where they are."]
    if question := view.confirm(f"Unblock {short_digest(view['digest'])}?", "Unblock", back, effects):
        return question

    result = await view.api.call(api.unblock_image, api.BlockSelector(view["digest"]))
    if any(block.repository == view["repository"] for block in result.remaining):
        raise Refusal(409, messages.describe_remaining(result))
    tags = "The History tab of a tag can move it forward again." if result.rolled_back else ""
    return view.redirect(back, f"Unblocked {short_digest(result.digest)}. {tags}")


def _describe_consumers(result: ImageConsumers | None) -> Iterator[str]:
    if result is None:
        return
    if result.consumers is None:
        yield "Its consumers are hidden, because they need the permission audit."
        return

    count = format_count(len(result.consumers), "client")
    is_partial = result.is_truncated or result.missing_members or result.hidden_repositories
    yield f"{'At least ' if is_partial else ''}{count} pulled it in the last {CONSUMER_DAYS} days."
    for consumer in result.consumers[:MAX_CONSUMERS]:
        client = consumer.client or "an unknown client"
        yield f"From {consumer.address} in {consumer.region}: {consumer.principal}, with {client}."
