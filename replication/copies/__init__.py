"""The copies that a push waits for (decision 22).

At the pushed gateway, `uploads` starts the copy of each upload, `targets` chooses its members, and `sending` batches
the small blobs. `waiting_push` makes the manifest wait until its `quorum` is complete. At the other member, `follower`
fetches a large upload while it grows, and `receiving` reports the progress of fetches.
"""
