"""The declaration of the `webhooks` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.lifecycle.webhooks import api, metrics, pages
    from node.features.lifecycle.webhooks.controller import CONTROLLER
    from node.features.lifecycle.webhooks.kinds import WEBHOOK

    return ServerParts(
        kinds=(WEBHOOK,),
        controllers=(CONTROLLER,),
        operations=(api.list_webhooks, api.list_webhook_deliveries, api.send_webhook_test, api.replay_webhook),
        metrics=metrics.METRICS,
        pages=(pages.PAGES,),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "webhook", f"{__package__}.cli:webhook", "Inspect and test webhooks, and replay events.", "Operations"
        ),
    ),
    server_parts=_server_parts,
)
