"""Times real clients in the WAN lab, with TLS and authentication, against Meridian, zot and distribution."""
