"""The metadata cache: names and inodes under leases, and the tables of open files."""
