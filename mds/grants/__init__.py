"""Restricted clients: which requests their grants allow, and how replies to them are changed."""
