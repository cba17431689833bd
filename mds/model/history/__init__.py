"""Snapshots of directories, as rows: what is kept for them, and how it is read."""
