"""The handlers that apply commands to the state."""
