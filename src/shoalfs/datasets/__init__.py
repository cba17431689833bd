"""Frozen data sets: the image of a version, its names, and how it is written, read, mirrored and mounted."""
