"""Which files move to which pool: by hand, by policy, and back before a job needs them."""
