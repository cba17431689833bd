"""The holder: a process that keeps a mount while the process that serves it is replaced."""
