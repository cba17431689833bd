"""What users do with snapshots, with their own rights: finding versions, comparing and restoring."""
