"""Narrowed clients: what their grants let them ask, and what they are told."""
