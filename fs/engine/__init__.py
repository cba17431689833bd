"""The read engine: native threads that fetch, verify and cache chunk data for mounts and clients."""
