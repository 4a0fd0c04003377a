"""Warming: filling a region's cache with the images that were pulled lately, before it takes clients.

`pulls` collects the pulls that each member has recorded in its own file. `plan` turns them into copies, and
`controller` requests those on the leader. They are cached copies, so the log has only the job.
"""
