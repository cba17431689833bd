"""Changes that a mount has made under write leases and not committed yet. Only `changes.py` is used from outside."""
