"""The queue in front of the log, which divides it between shares."""
