"""Webhooks, which post events to URLs as signed CloudEvents, in order and at least once."""

from node.features.lifecycle.webhooks import api
from node.features.lifecycle.webhooks.controller import CONTROLLER
from node.features.lifecycle.webhooks.kind import WEBHOOK
from node.management.feature import Feature

FEATURE = Feature(
    kinds=(WEBHOOK,),
    controllers=(CONTROLLER,),
    operations=(api.list_webhooks, api.list_webhook_deliveries, api.send_webhook_test, api.replay_webhook),
)
