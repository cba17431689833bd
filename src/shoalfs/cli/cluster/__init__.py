"""Creating a cluster, and adding and removing machines and disks, with their certificates and services."""
