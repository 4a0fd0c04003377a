"""The polling loop of `meridian image replicate`, which waits until members have all blobs of an image."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import click

from consensus.model.names import Digest, Reference, RepositoryName
from consensus.system import clock
from node.client.api import REQUEST_TIMEOUT_SECONDS, ApiClient, ApiUnavailable, RequestFailed
from node.features.placement.replication.api import FetchImageRequest, ImageProgressQuery, fetch_image, get_image
from node.features.placement.replication.cli.progress import image_progress, member_label, unmatched_platforms_line
from node.features.placement.replication.schemas import ImageStatus, MemberImageStatus
from node.units import format_size

POLL_SECONDS = 0.5
REFETCH_SECONDS = 5.0
MIN_TIMEOUT_SECONDS = 1.0  # The minimum timeout for one request.


@dataclass
class ImageWaiter:
    """A poller that waits for an image to be complete at some members.

    `names` lists the regions or members to wait for. None selects the voters and learners that residency rules allow. A
    region needs only the platforms that its replication rules select, unless `all_platforms` is true.
    """

    client: ApiClient
    repository: RepositoryName
    reference: Reference
    names: Sequence[str] | None
    all_platforms: bool = False
    status: ImageStatus | None = None
    last_error: str = ""  # The reason why `status` is out of date, or empty if the last poll succeeded.

    @property
    def selected(self) -> list[MemberImageStatus]:
        """The members that `names` selects."""
        members = self.status.members if self.status else ()
        if self.names is None:
            return [member for member in members if not member.denied and not member.edge]
        return [member for member in members if {member.member, member.region} & set(self.names)]

    @property
    def skipped(self) -> list[MemberImageStatus]:
        """The members that are not selected only because a residency rule denies their region."""
        members = self.status.members if self.status and self.names is None else ()
        return [member for member in members if member.denied]

    @property
    def unknown_names(self) -> list[str]:
        """The entries of `names` that match no known member or region."""
        members = self.status.members if self.status else ()
        known = {member.member for member in members} | {member.region for member in members}
        return [name for name in self.names or () if name not in known]

    def run(self, deadline: float, *, fetch: bool) -> bool:
        """Poll until the image is complete or the deadline passes, and return whether it is complete.

        Raises:
            ClickException: a residency rule denies a region in `names`, or all regions, or a platform that is
                required is not cached.
        """
        self._poll(deadline)
        while not self.status:
            self._pause(deadline)
            if clock.monotonic() >= deadline:
                return False
            self._poll(deadline)

        self._check_names(self.status)
        self._check_cached(self.status)
        self.reference = Digest.parse(self.status.digest)  # Pin the digest, because the tag may move while waiting.

        unmatched = {member.region: member.unmatched_platforms for member in self.selected}
        for region, platforms in unmatched.items():
            if platforms:
                click.echo(f"{unmatched_platforms_line(region, platforms)}; waiting for all platforms", err=True)

        requested_at = float("-inf")
        labels = {member.member: member_label(member) for member in self.selected}
        with image_progress(self.status.size_bytes, labels) as display:
            while True:
                self._check_residency()
                display.update(self.selected)
                incomplete = [member.member for member in self.selected if member.state != "complete"]
                if not incomplete and not self.unknown_names and not self.last_error:
                    return True
                if clock.monotonic() >= deadline:
                    return False
                if fetch and incomplete and clock.monotonic() - requested_at >= REFETCH_SECONDS:
                    requested_at = clock.monotonic()
                    self._request_fetch(incomplete)
                self._pause(deadline)
                self._poll(deadline)

    def _poll(self, deadline: float) -> None:
        """Refresh `status`. Transient errors and timeouts are recorded, so that the next poll can retry."""
        self.client.timeout = max(MIN_TIMEOUT_SECONDS, min(REQUEST_TIMEOUT_SECONDS, deadline - clock.monotonic()))
        try:
            self.status = self.client.call(get_image, ImageProgressQuery(**self._image))
            self.last_error = ""
        except ApiUnavailable as error:
            self.last_error = error.message
        except RequestFailed as error:
            if self.status is None and not error.timed_out:
                raise
            self.last_error = error.message

    def _request_fetch(self, members: Sequence[str]) -> None:
        with suppress(click.ClickException):  # Only the result of the next poll matters.
            self.client.call(fetch_image, FetchImageRequest(**self._image, members=tuple(members)))

    def _pause(self, deadline: float) -> None:
        time.sleep(max(0.0, min(POLL_SECONDS, deadline - clock.monotonic())))

    def _check_residency(self) -> None:
        """Fail at once for a region that refuses the image, even if it still has the blobs."""
        regions = sorted({member.region for member in self.selected or self.skipped if member.denied})
        if regions:
            raise click.ClickException(
                f"a residency rule does not allow {self.repository} in {', '.join(regions)}, so the image cannot be "
                "pulled there. Wait for other regions with --region, or change the rule."
            )

    def _check_cached(self, status: ImageStatus) -> None:
        """Fail at once if no region has a platform that `all_platforms` or the rules of a selected region require."""
        patterns = {pattern for member in self.selected for pattern in member.required_platforms}
        required = [
            platform
            for platform in status.uncached_platforms
            if self.all_platforms or any(f"{platform}/".startswith(f"{pattern}/") for pattern in patterns)
        ]
        if required:
            raise click.ClickException(
                f"no region has cached {', '.join(required)} of this index. Pull these platforms once, and wait again."
            )

    def _check_names(self, status: ImageStatus) -> None:
        """Reject unknown names, unless a member that has not been reached yet could be in such a region."""
        if self.unknown_names and all(member.region for member in status.members):
            known = sorted({member.region for member in status.members})
            raise click.BadParameter(
                f"unknown region or member {', '.join(self.unknown_names)}; the regions are {', '.join(known)}",
                param_hint="'--region'",
            )

    @property
    def _image(self) -> dict[str, Any]:
        return {
            "repository": str(self.repository),
            "reference": str(self.reference),
            "all_platforms": self.all_platforms,
        }


def print_timeout_report(waiter: ImageWaiter, image: str, timeout: float) -> None:
    """Print to standard error which blobs are missing at which members, and why."""
    click.echo(f"meridian: timed out after {timeout:g} s waiting for {image} to replicate", err=True)
    if waiter.last_error:
        click.echo(f"  cannot get the current progress from the node: {waiter.last_error}", err=True)
    if waiter.status is None:
        return

    for name in waiter.unknown_names:
        click.echo(f"  {name}: no reachable member is in this region", err=True)
    for member in waiter.selected:
        if member.state == "unreachable":
            click.echo(f"  {member_label(member)}: unreachable: {member.reason}", err=True)
        elif member.state == "incomplete":
            missing_count = waiter.status.blobs - member.present_blobs - member.skipped_blobs
            click.echo(f"  {member_label(member)}: missing {missing_count} blobs", err=True)
            for missing in member.missing:
                click.echo(f"    {missing.digest} ({format_size(missing.size_bytes)}): {missing.reason}", err=True)
