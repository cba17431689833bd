"""Uploads by an HTML form (PostObject): its body, its signed policy, and what its fields mean."""
