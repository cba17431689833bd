"""Training data for PyTorch in the order of the epoch. See docs/guide/pytorch.md."""

from shoalfs.adapters.torch_datasets import FileDataset, MountedDataset
from shoalfs.adapters.torch_loader import EpochLoader

__all__ = ["EpochLoader", "FileDataset", "MountedDataset"]
