"""Closing: when a close may return before its commit, and how the bytes of closed files follow."""
