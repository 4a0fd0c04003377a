"""The results of recent failover drills. `meridian drill run` records them, and the console lists them."""
