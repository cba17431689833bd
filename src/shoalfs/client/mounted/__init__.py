"""The client of a process that has no access to the servers: it makes system calls on a mount of this machine."""
