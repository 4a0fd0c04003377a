"""The operations that inspect replication and its policy. The module `status` implements them."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from consensus.model.members import MAX_MEMBERS
from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy
from node.access import Action
from node.errors import NotFound, TooLarge
from node.features.placement.replication.schemas import (
    BlobStatus,
    FetchImageResponse,
    ImageStatus,
    MemberStatuses,
    PolicyExplanation,
    PolicyPlan,
    PolicyStatus,
)
from node.features.placement.replication.status import ReplicationStatus
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, DigestsQuery, Page
from node.schemas.images import ImageQuery
from node.schemas.replication import DigestText, MemberStatus

_IMAGE = "images/{repository}/manifests/{reference}"

AllPlatforms = Annotated[
    bool, Meta(description="Include the platforms that the replication rules of a region do not select.")
]


class BlobQuery(ApiRequest, frozen=True):
    """A request about one blob."""

    digest: Annotated[DigestText, Meta(description="The digest of the blob, as sha256:<64 hexadecimal digits>.")]


class ImageProgressQuery(ImageQuery, frozen=True):
    """A request about the replication progress of an image."""

    all_platforms: AllPlatforms = False


class FetchImageRequest(ImageQuery, frozen=True):
    """A request to fetch the missing blobs of an image at the given members. Null selects all members."""

    members: Annotated[tuple[Annotated[str, Meta(max_length=63)], ...], Meta(max_length=MAX_MEMBERS)] | None = None
    all_platforms: AllPlatforms = False


class PlanRequest(ApiRequest, frozen=True):
    """A replication policy to evaluate without activating it."""

    policy: ReplicationPolicy


@operation("GET", "/replication", Action.INSPECT)
async def get_replication(services: Services, _: ApiRequest) -> MemberStatus:
    """Get this member's replication status: in-flight, completed and failed fetches, and replication lag."""
    return await services.this_member.status()


@operation("GET", "/replication/regions", Action.INSPECT)
async def get_cluster_replication(services: Services, _: ApiRequest) -> MemberStatuses:
    """Query the replication status of every member. Unreachable members are listed with the reason."""
    return await ReplicationStatus(services).statuses()


@operation("GET", "/replication/blobs/{digest}", Action.INSPECT, NotFound)
async def get_blob(services: Services, query: BlobQuery) -> BlobStatus:
    """Get a blob's locations and references, and why it is missing elsewhere. This fetches nothing."""
    return await ReplicationStatus(services).blob(Digest.parse(query.digest))


@operation("GET", f"/replication/{_IMAGE}", Action.PULL, NotFound, TooLarge)
async def get_image(services: Services, query: ImageProgressQuery) -> ImageStatus:
    """Get each member's replication progress for an image, including the children of an index. This fetches nothing."""
    return await ReplicationStatus(services).image(*query.parse(), all_platforms=query.all_platforms)


@operation("GET", "/repositories/{repository}/locations", Action.PULL)
async def locate_images(services: Services, query: DigestsQuery) -> Page[ImageStatus]:
    """Get the replication progress of several images at once. This fetches nothing.

    An image is left out if it does not exist, or once the images have more than 5,000 blobs in total, or once one
    has more than 5,000 manifests, or once listing their blobs has taken a second.
    """
    repository, digests = query.parse()
    images = await ReplicationStatus(services).images(repository, digests)
    return Page(items=tuple(images), next=None)


@operation("POST", f"/replication/{_IMAGE}", Action.PUSH, NotFound, status=202)
async def fetch_image(services: Services, request: FetchImageRequest) -> FetchImageResponse:
    """Queue an image's missing blobs for fetching, at a lower priority than client pulls. This does not wait."""
    return await ReplicationStatus(services).fetch_image(
        *request.parse(), request.members, all_platforms=request.all_platforms
    )


@operation("GET", "/replication/policy", Action.INSPECT)
async def get_replication_policy(services: Services, _: ApiRequest) -> PolicyStatus:
    """Get the replication policy that results from all of its resources."""
    return await ReplicationStatus(services).policy()


@operation("POST", "/replication/policy/plan", Action.MANAGE)
async def plan_replication_policy(services: Services, request: PlanRequest) -> PolicyPlan:
    """Estimate the blobs and bytes that each member would fetch under a replication policy. This changes nothing."""
    return await ReplicationStatus(services).plan(request.policy)


@operation("GET", f"/replication/policy/{_IMAGE}", Action.PULL, NotFound, TooLarge)
async def explain_replication_policy(services: Services, query: ImageQuery) -> PolicyExplanation:
    """Get the regions that must store an image and its referrers, the matching rules, and each region's state."""
    return await ReplicationStatus(services).explain(*query.parse())
