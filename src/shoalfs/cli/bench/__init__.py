"""`shoal bench`: the workloads of a training cluster, run in any directory by one machine or by many."""
