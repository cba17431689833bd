"""Operations on snapshots of directories, their schedules, and the records of off-site backups."""
