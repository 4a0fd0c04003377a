"""Webhooks, which post events to URLs as signed CloudEvents, in order and at least once."""
