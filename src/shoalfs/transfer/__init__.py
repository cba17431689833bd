"""Copying trees between local directories, clusters, buckets and tar archives: `shoal sync`."""
