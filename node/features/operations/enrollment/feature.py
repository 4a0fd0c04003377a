"""The declaration of the `enrollment` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.auth.join_tokens import JOIN_TOKENS
    from node.features.operations.enrollment import (
        authority,
        join,
        key_replacement,
        metrics,
        removal_proof,
        renewal,
        reservations,
        tokens,
    )
    from node.features.operations.members import exposed_keys

    return ServerParts(
        controllers=(authority.CONTROLLER, key_replacement.CONTROLLER, removal_proof.CONTROLLER, renewal.CONTROLLER),
        operations=(
            tokens.list_join_tokens,
            tokens.create_tokens,
            tokens.delete_join_token,
            tokens.replace_member,
            authority.get_ca,
            authority.rotate_ca,
            key_replacement.get_exposed_keys,
        ),
        metrics=metrics.METRICS,
        peer_calls=(authority.member_trust,),
        gateway_hooks=join.gateway_hooks,
        internal_kinds=(
            JOIN_TOKENS,
            reservations.RESERVATIONS,
            exposed_keys.KEY_REPLACEMENTS,
            authority.AUTHORITIES,
        ),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "cluster create",
            f"{__package__}.cli.setup:create",
            "Create a cluster with this node as its first member.",
        ),
        CliCommand(
            "cluster token",
            f"{__package__}.cli.setup:token",
            "Manage the tokens with which new nodes join the cluster.",
        ),
        CliCommand("cluster join", f"{__package__}.cli.setup:join", "Join a cluster with a token."),
        CliCommand(
            "node replace",
            f"{__package__}.cli.setup:replace",
            "Remove a lost member, and create a token for its replacement.",
        ),
        CliCommand(
            "cluster rotate-ca",
            f"{__package__}.cli.certificates:rotate_ca",
            "Replace the cluster's CA and all member certificates, without downtime.",
        ),
    ),
    server_parts=_server_parts,
)
