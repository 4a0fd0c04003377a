"""The console's start page, and the operations that only it uses."""
