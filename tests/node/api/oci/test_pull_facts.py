"""Which requests for a manifest count as a use of its image."""

import pytest

from consensus.model.names import Digest
from node.access import UNRESTRICTED
from node.api.oci.pulls import describe_pull


@pytest.mark.parametrize(
    ("user_agent", "is_use"),
    [(b"crane/v0.20.6 go-containerregistry/v0.20.6", False), (b"flux/v2 go-containerregistry/v0.20.6", True)],
)
def test_head_of_a_client_that_may_push_is_a_use_only_if_that_client_polls(user_agent, is_use):
    pull = describe_pull(UNRESTRICTED, "", "HEAD", {b"user-agent": user_agent}, "app", "v1", Digest("sha256", "0" * 64))
    assert pull.is_use == is_use
