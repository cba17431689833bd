"""The client side of files: the FUSE mount, and the caches and the data path that it shares with the Python client."""
