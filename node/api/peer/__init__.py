"""The peer API, which a node serves to the other members of its cluster under `/meridian/peer/v1/`.

Members use it to fetch blobs, follow uploads, make copies, exchange inventories and query each other's
status. It has its own listener (`listen.peer_api`), which requires mutual TLS.
"""
