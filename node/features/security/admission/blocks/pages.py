"""The console's actions that block and unblock an image."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace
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
    mirrors = messages.describe_mirrors(result) if result.mirrors else ""
    outcome = f"Blocked {image}. {tags} {mirrors}"
    return view.confirm(f"Block {image}?", "Block", back, effects) or view.redirect(back, outcome)


@PAGES.post("/unblock-image")
async def unblock_image(view: View) -> Response:
    """Lift the image's block in one repository, or if it has none of its own, the blocks that cover it too."""
    back = image_path(view["repository"], view["digest"])
    request = api.UnblockRequest(view["digest"], view["repository"], dry_run=True)
    preview = await view.api.call(api.unblock_image, request)
    if not preview.lifted:
        request = replace(request, repository=None)
        preview = await view.api.call(api.unblock_image, request)

    effects = [messages.describe_lifted(block, dry_run=True) for block in preview.lifted]
    effects.append("Its tags stay where they are.")
    if question := view.confirm(f"Unblock {short_digest(view['digest'])}?", "Unblock", back, effects):
        return question

    result = await view.api.call(api.unblock_image, replace(request, dry_run=False))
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

    clients = {(one.principal, one.region, one.address, one.client): one for one in result.consumers}
    count = format_count(len(clients), "client")
    is_partial = result.is_truncated or result.missing_members or result.lost_members or result.hidden_repositories
    yield f"{'At least ' if is_partial else ''}{count} pulled it in the last {CONSUMER_DAYS} days."
    for consumer in list(clients.values())[:MAX_CONSUMERS]:
        client = consumer.client or "an unknown client"
        yield f"From {consumer.address} in {consumer.region}: {consumer.principal}, with {client}."
