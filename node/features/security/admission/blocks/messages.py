"""The sentences in which the CLI and the console describe a block and an unblock."""

from __future__ import annotations

from collections.abc import Iterator

from consensus.model.projects import split_name
from node.client.output import short_digest
from node.features.security.admission.blocks.api import BlockResult, LiftedBlock, UnblockResult
from node.features.security.admission.blocks.tags import BlockedTag


def reference_of(result: BlockResult) -> str:
    """Return the argument of `image unblock` that undoes a block."""
    return f"{result.repository}@{result.digest}" if result.repository else result.digest


def describe_block(result: BlockResult) -> Iterator[str]:
    """Yield the effects of a block or of its preview."""
    verb = "This blocks" if result.dry_run else "Blocked"
    yield f"{verb} {short_digest(result.digest)} in {', '.join(result.repositories)}."
    for tag in result.tags:
        yield f"The tag {tag.repository}:{tag.tag} {_fate_of(tag, result)}."
    if result.has_more_tags:
        advice = " Repeat the block to roll back more of them." if result.roll_back else ""
        yield f"Further tags are blocked too.{advice}"

    if result.mirrors:
        yield describe_mirrors(result)
    if result.left_out:
        advice = "Block the digest alone to cover them." if result.repository else "Ask their maintainers to block it."
        yield f"This does not cover the image in these repositories: {', '.join(result.left_out)}. {advice}"
    if not (result.repository or result.is_cluster_wide):
        yield "This covers only the projects that you maintain. An administrator can block the image in all of them."


def describe_mirrors(result: BlockResult) -> str:
    """Return the sentence about the copies that a block does not reach."""
    return f"The target of Mirror {', '.join(result.mirrors)} may still serve the image. Delete or block it there."


def describe_lifted(block: LiftedBlock, *, dry_run: bool) -> str:
    """Return the sentence about one block that an unblock ends."""
    project, _ = split_name(block.policy)
    scope = block.repository or (f"all repositories of {project}" if project else "all repositories")
    return f"{'This ends' if dry_run else 'Ended'} the block in {scope}: {block.reason}"


def _fate_of(tag: BlockedTag, result: BlockResult) -> str:
    if tag.target is None:
        outcome = ", and cannot be rolled back" if result.roll_back else ". A rollback would not move it"
        return f"is blocked{outcome}: {tag.problem}"
    if not result.roll_back:
        return f"is blocked. A rollback would move it to {short_digest(tag.target)}"
    verb = "moves" if result.dry_run else "was moved"
    return f"{verb} back from {short_digest(tag.current)} to {short_digest(tag.target)}"


def describe_unblock(result: UnblockResult) -> Iterator[str]:
    """Yield the effects of an unblock, and the commands that move the tags forward again."""
    digest = short_digest(result.digest)
    yield from (describe_lifted(block, dry_run=False) for block in result.lifted)
    if result.remaining:
        if result.policies:
            yield f"Removed {digest} from AdmissionPolicy {', '.join(result.policies)}."
        return

    yield f"Unblocked {digest}." if result.policies else f"{digest} is not blocked."
    for tag in result.rolled_back:
        name = f"{tag.repository}:{tag.tag}"
        yield f"To move {name} forward again, run: meridian tag rollback {name} --to {tag.digest}"


def describe_remaining(result: UnblockResult) -> str:
    """Return the error for an image that another block still stops."""
    first = result.remaining[0]
    return (
        f"AdmissionPolicy {first.policy} still blocks the image in {first.repository}: {first.reason.rstrip('.')}. "
        "Whoever may change that policy must lift the block, which `meridian image unblock` does with only that digest"
    )
