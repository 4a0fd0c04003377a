"""The commands that rename, delete, restore and describe whole repositories (decision 66)."""
