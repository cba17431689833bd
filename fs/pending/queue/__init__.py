"""The queue: what this mount has changed, in the order of the calls, and how it reaches the leader."""
