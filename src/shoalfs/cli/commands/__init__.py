"""The commands of ``shoal``; one file per command or group.

A command reads its options, calls what does the work, and prints. `cli/table.py` lists all of them.
"""
