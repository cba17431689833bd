"""What `shoal csi` does through kubectl: adding nodes, and uninstalling the driver."""
