"""The cluster's own CA: join tokens, the renewal of member certificates, and the rotation of the CA.

Gateways serve `join.serve_join` on the peer API port, and the maintenance process of every member runs `renewal`.
"""

from node.features.operations.enrollment import authority, tokens
from node.management.feature import Feature

FEATURE = Feature(
    controllers=(authority.CONTROLLER,),
    operations=(
        tokens.create_tokens,
        tokens.replace_member,
        authority.get_ca,
        authority.import_ca,
        authority.rotate_ca,
    ),
)
