"""A cluster's several filesystems: changing their table, running their servers, and mounting all of them."""
