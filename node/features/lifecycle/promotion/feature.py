"""The declaration of the `promotion` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.lifecycle.promotion.api import promote_images

    return ServerParts(
        operations=(promote_images,),
    )


FEATURE = Feature(
    commands=(CliCommand("image promote", f"{__package__}.cli:promote", "Copy or retag images as one atomic change."),),
    server_parts=_server_parts,
)
