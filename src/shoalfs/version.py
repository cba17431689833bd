"""The version of the package. It has its own module so that any other can import it."""

__version__ = "0.11.0"
