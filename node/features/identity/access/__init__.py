"""The management of access control: its resource kinds, credentials, logins and the rotation of the signing key."""
