"""Reads of one consistent view of the store.

Pure: all of its modules.
"""
