"""Warming: filling a region's cache with the images that were pulled lately, before it takes clients.

`pulls` counts the pulls in the members' audit files, which are the only record that has a pull's region. `plan` turns
them into copies, and `controller` requests those on the leader. They are cached copies, so the log has only the job.
"""
