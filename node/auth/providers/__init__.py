"""External identity providers: OpenID Connect, LDAP and the issuers of workload tokens."""
