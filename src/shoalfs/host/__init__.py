"""This machine's view of a cluster: finding it, connecting to it, local processes and mount points."""
