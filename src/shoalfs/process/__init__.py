"""What a long-running process needs beside its work: configuration, logs, new files, and a clean start and end."""
