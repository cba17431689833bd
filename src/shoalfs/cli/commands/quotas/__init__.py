"""`shoal quota` and `shoal du`: limits and usage of directories, users and groups."""
