"""Files without a mount, beside a mount and other servers."""
