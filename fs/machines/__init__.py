"""`shoal cluster`: founding a cluster, and machines that join and leave it with their certificates and services."""
