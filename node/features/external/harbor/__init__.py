"""Reading a Harbor registry through its own API, and converting its settings, for `image import --from harbor`."""
