"""The Python client: files of a cluster without a mount."""
