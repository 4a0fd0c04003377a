"""Pushes that return only when other stores have their blobs (decision 22).

`gate` makes a manifest push wait for the copies, and `followers` has those stores follow each upload while it arrives.
`targets` chooses the stores for both.
"""
