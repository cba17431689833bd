"""`shoal profile`: where a mount spends its time, how long a job waits for storage, and what would help."""
