"""The operations that read and change resources of any kind."""
