"""Commands for running a cluster: its configuration, files for systemd and Prometheus, a live view, reports."""
