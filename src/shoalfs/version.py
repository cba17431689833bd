"""The version of the package. Apart from the package itself, which leads to all of its code."""

__version__ = "0.3.0"
