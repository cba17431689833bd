"""Adapters: the Python client as fsspec, PyTorch and TensorFlow expect files to be."""
