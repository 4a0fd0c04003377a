"""The code that commands share: the API client, saved logins, options, output and the lookup of the local cluster."""
