"""The cluster map: pools, targets, placement groups, and the choice of targets for groups.

Pure: all of its modules.
"""
