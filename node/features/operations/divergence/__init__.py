"""Detection of members whose log or state differs from the others', and recovery of the writes that only they have."""

from node.features.operations.divergence import check, compare
from node.management.feature import Feature

FEATURE = Feature(
    controllers=(check.CONTROLLER,), operations=(check.start_check, check.get_check), peer_calls=(compare.hashes,)
)
