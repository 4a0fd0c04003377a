"""The declaration of the `replication` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.placement.replication import api, impact, policy, replicated

    return ServerParts(
        kinds=policy.KINDS,
        impact_checks=(impact.CHECK,),
        controllers=(replicated.CONTROLLER,),
        operations=(
            api.get_replication,
            api.get_cluster_replication,
            api.get_blob,
            api.get_image,
            api.locate_images,
            api.fetch_image,
            api.get_replication_policy,
            api.plan_replication_policy,
            api.explain_replication_policy,
        ),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "image replicate",
            f"{__package__}.cli.commands:replicate",
            "Copy an image to other regions, and wait until they have all of it.",
        ),
        CliCommand(
            "region transfers",
            f"{__package__}.cli.commands:show_transfers",
            "Show the transfers between regions, with their lag and failures.",
        ),
    ),
    server_parts=_server_parts,
)
