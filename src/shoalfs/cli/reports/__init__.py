"""What `status`, `doctor`, `fsck`, `top` and `debug bundle` find out, and how they describe it."""
