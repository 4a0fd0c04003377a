"""The advice of `meridian backup verify`."""

from node.features.operations.backup.verify import DamagedFile, remedy_for

MARKED = DamagedFile("objects/ab/cd", "the file is missing", marked=True)


def test_unmarked_blob_must_be_deleted_because_a_new_backup_would_keep_it() -> None:
    assert remedy_for([MARKED]) == "the next backup replaces them"
    assert remedy_for([MARKED, DamagedFile("objects/ef/01", "wrong digest")]).startswith("delete them and take")


def test_damaged_state_points_to_the_database_of_the_node() -> None:
    remedy = remedy_for([MARKED, DamagedFile("states/1", "the database is corrupt")])
    assert "meridian doctor" in remedy
    assert "delete backups/ID" in remedy
