"""The check of whether an account can pull an image in a region."""
