"""Durable pushes, which succeed only after several regions have stored their blobs (decision 22).

`gate` makes a manifest push wait for the copies, `replica` stores copies on request, and `announce` has other regions
prefetch uploads while they are in progress.
"""
