"""Builds the ready-made packages: see ./package. Needs only the standard library of the machine's Python."""
