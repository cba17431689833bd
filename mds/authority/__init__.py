"""The cluster's own certificate authority: who may join, signing and renewing, and the roster of machines."""
