"""The declaration of the `reports` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.reports import diff, image, packages, pulls, security_totals, tags, verdicts
    from node.features.reports.check import api, region
    from node.features.reports.pages import image_reports, images, operations, overview, repositories, security
    from node.features.reports.start import pages as start
    from node.features.reports.start import project_totals, traffic

    return ServerParts(
        operations=(
            image.get_image_report,
            tags.list_tag_details,
            verdicts.list_verdicts,
            security_totals.get_security_totals,
            pulls.count_pulls,
            packages.list_packages,
            diff.compare_images,
            api.check_pull,
            project_totals.get_project_totals,
            traffic.get_traffic,
        ),
        peer_calls=(pulls.recent_pulls, region.check_member, traffic.member_traffic),
        gateway_hooks=traffic.gateway_hooks,
        pages=(
            start.PAGES,
            overview.PAGES,
            repositories.PAGES,
            images.PAGES,
            security.PAGES,
            operations.PAGES,
            image_reports.PAGES,
        ),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "tag list",
            f"{__package__}.cli.lists:list_tags",
            "List the tags of a repository, with their verdicts, findings and pulls.",
        ),
        CliCommand(
            "image show",
            f"{__package__}.cli.show:show",
            "Show what an image is, where it is stored, whether it is admitted, and who pulls it.",
        ),
        CliCommand(
            "image scan",
            f"{__package__}.cli.scan:scan",
            "Show the vulnerabilities and the verdict of an image, and request its scan if necessary.",
        ),
        CliCommand("image packages", f"{__package__}.cli.lists:list_packages", "List the packages of an image."),
        CliCommand(
            "image diff",
            f"{__package__}.cli.diff:diff",
            "Compare two images by layers, size, configuration, packages and findings.",
        ),
        CliCommand(
            "image check",
            f"{__package__}.cli.check:check",
            "Explain whether an account can pull an image in a region, and what would slow the pull.",
        ),
    ),
    server_parts=_server_parts,
)
