"""The controller that commits the pending records that a gateway has left, and ends idle write intents."""
