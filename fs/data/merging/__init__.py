"""Small pieces of files: inline extents at their ends, and merging them into chunks."""
