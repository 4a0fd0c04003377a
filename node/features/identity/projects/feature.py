"""The declaration of the `projects` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.identity.projects import api, pages

    return ServerParts(
        operations=(
            api.list_projects,
            api.create_project,
            api.get_project,
            api.update_project,
            api.delete_project,
            api.set_project_member,
            api.remove_project_member,
        ),
        pages=(pages.PAGES,),
    )


FEATURE = Feature(
    commands=(CliCommand("project", f"{__package__}.cli:project", "Manage projects and their members.", "Access"),),
    server_parts=_server_parts,
)
