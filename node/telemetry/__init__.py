"""Metrics, structured logs, the access log and traces for all processes of a node.

Prometheus metrics are declared with `metric_types`, in `metrics` or in a feature, and `metric_files` aggregates their
values across processes. `logs` formats log lines as JSON. `requests` records each request that a gateway serves, and
`tracing` exports spans with OpenTelemetry.
"""
