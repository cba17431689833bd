"""The command ``shoal``: its table of commands, their options, and their output."""
