"""The calls that return without a request: creates, and changes of names, attributes and sizes."""
