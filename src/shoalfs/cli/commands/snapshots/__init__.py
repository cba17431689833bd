"""`shoal snapshot` and `shoal backup`: snapshots of directories, their schedules, and off-site backups."""
