"""shoalfs beside MooseFS and a local disk, as a training node sees them."""
