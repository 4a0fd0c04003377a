"""The catalog of repositories, their history, and the API for resources."""
