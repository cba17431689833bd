"""Measures the tables of the manual, and writes them there."""
