"""The C that the native extensions of mount and chunkserver share, and how they are built."""
