"""The `meridian` command-line interface.

`main` defines the root command and imports each command group on demand, so that the CLI starts quickly. Most commands
call the management API through `client`, and print their results with `output` and `progress`.
"""
