"""What a process measures, and the endpoint from which Prometheus reads it."""
