"""The declaration of the `repositories` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.lifecycle.repositories import deletion, descriptions, images, pages, rename, tags

    return ServerParts(
        operations=(
            descriptions.get_repository_description,
            descriptions.set_repository_description,
            rename.rename_repository,
            deletion.delete_repository,
            deletion.list_deletions,
            deletion.restore_repository,
            images.delete_image,
            images.restore_image,
            tags.delete_tags,
            tags.restore_tags,
        ),
        pages=(pages.PAGES,),
    )


_CLI = f"{__package__}.cli"

FEATURE = Feature(
    commands=(
        CliCommand(
            "repo show", f"{__package__}.show:show_repository", "Show a repository with its rules, quota and README."
        ),
        CliCommand("repo update", f"{_CLI}:update", "Set the description and the README of a repository."),
        CliCommand("repo rename", f"{_CLI}:rename_repository", "Rename a repository, together with its history."),
        CliCommand("repo delete", f"{_CLI}:delete_repository", "Delete a repository with all of its images."),
        CliCommand("repo restore", f"{_CLI}:restore_repository", "Undo the deletion of a repository."),
        CliCommand(
            "image delete", f"{_CLI}:delete_whole_image", "Delete an image with its tags, platforms and signatures."
        ),
        CliCommand("image restore", f"{_CLI}:restore_untagged_image", "Undo the deletion of an untagged image."),
        CliCommand("tag delete", f"{_CLI}:delete_tags", "Delete tags, either all of them or none."),
        CliCommand("tag restore", f"{_CLI}:restore_tags", "Undo the deletion of tags, either all of them or none."),
    ),
    server_parts=_server_parts,
)
