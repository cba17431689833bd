"""What `status`, `doctor`, `fsck`, `top`, `profile` and `debug bundle` find out, and how they describe it."""
