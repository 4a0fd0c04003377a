"""Reading a Harbor registry through its own API, and converting its settings, for `meridian import --from harbor`."""
