"""The filesystem as rows: inodes, names, extents, attributes and permissions.

Pure: all of its modules.
"""
