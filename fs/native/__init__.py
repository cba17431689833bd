"""The native extension of the mount: it answers frequent requests itself, and passes on those that pyfuse3 lacks."""
