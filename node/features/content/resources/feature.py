"""The declaration of the `resources` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.content.resources import api, choices, pages
    from node.resources.keys import SECRET_KEYS

    return ServerParts(
        operations=(
            api.list_kinds,
            choices.get_choices,
            api.list_all_resources,
            api.list_resources,
            api.get_resource,
            api.put_resource,
            api.delete_resource,
            api.apply_resources,
        ),
        pages=(pages.PAGES,),
        internal_kinds=(SECRET_KEYS,),
    )


FEATURE = Feature(
    commands=(
        CliCommand("apply", f"{__package__}.apply:apply", "Create or replace resources from files.", "Resources"),
        CliCommand("diff", f"{__package__}.diff:diff", "Show how the cluster differs from files.", "Resources"),
        CliCommand(
            "get",
            f"{__package__}.cli:get",
            "Show resources with their specs and states, or list the kinds.",
            "Resources",
        ),
        CliCommand("edit", f"{__package__}.cli:edit", "Change a resource in your editor.", "Resources"),
        CliCommand(
            "explain", f"{__package__}.explain:explain", "Describe the fields of a kind of resource.", "Resources"
        ),
        CliCommand("delete", f"{__package__}.cli:delete", "Delete a resource.", "Resources"),
        CliCommand(
            "export", f"{__package__}.cli:export", "Print all resources as input for `meridian apply`.", "Resources"
        ),
    ),
    server_parts=_server_parts,
)
