"""The audit trail: queries across regions, signed checkpoints of the events, verification, and export over OTLP."""
