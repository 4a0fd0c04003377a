"""Authentication and role-based authorization, as described in docs/explanation/access-control.md.

`kinds` declares the resources, `state` compiles them, and `rules` decides. `login` checks credentials and issues
tokens, and `authenticator` identifies each request's caller. Only nodes with authentication load those last two.
"""
