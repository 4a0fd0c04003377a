"""A placement rule with a field that belongs elsewhere gets an error that names the right field or kind."""

from __future__ import annotations

import pytest
import yaml

from consensus.version import INITIAL_CLUSTER_VERSION
from node.errors import InvalidRequest
from node.features.placement.replication.policy import KINDS
from node.resources.validation import validate
from node.schemas.resources import ResourceDocument


@pytest.mark.parametrize(
    ("kind", "fields", "advice"),
    [
        ("ReplicationRule", "regions: [ap], copies: 2", "in a DurabilityRule.*min_regions"),
        ("ReplicationRule", "regions: [ap], min_regions: 2", "lists only 1.*in a DurabilityRule"),
        ("ReplicationRule", "denied_regions: [us]", "in a ResidencyRule"),
        ("ReplicationRule", "except_regions: [us]", "meridian explain ReplicationRule"),
        ("ReplicationRule", "max_regions: 1", "meridian explain ReplicationRule"),
        ("ReplicationRule", "tags: [v1]", "regions must list"),
        ("ReplicationRule", "regions: ap", "expected array"),
        ("ReplicationRule", "mode: prefetch, tags: [v1]", "tags cannot be set"),
        ("ReplicationRule", "regions: [ap], tags: ['v[9-0]']", "ascending ranges"),
        ("ResidencyRule", "regions: [eu]", "`allowed_regions` or `denied_regions`"),
        ("ResidencyRule", "tags: [v1]", "only a ReplicationRule"),
        ("ResidencyRule", "disallowed_regions: [us]", "meridian explain ResidencyRule"),
        ("DurabilityRule", "regions: [ap]", "in a ReplicationRule"),
        ("DurabilityRule", "tags: [v1]", "only a ReplicationRule"),
        ("DurabilityRule", "copies: 2, deadline: 5m", "requires `wait_on_push: true`"),
    ],
)
def test_error_names_the_next_step(kind: str, fields: str, advice: str) -> None:
    document = ResourceDocument(kind=kind, name="rule", spec=yaml.safe_load(f"{{repositories: [app], {fields}}}"))
    with pytest.raises(InvalidRequest, match=advice):
        validate(document, {known.name: known for known in KINDS}, INITIAL_CLUSTER_VERSION)
