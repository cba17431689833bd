"""The change log as rows: what each command adds to it, and the index from inodes to their names."""
