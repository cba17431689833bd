"""The bytes of a file: dirty ranges, write-back, extents, readahead."""
