"""A tf.data source of files. See docs/guide/pytorch.md."""

from shoalfs.adapters.tf_files import file_dataset

__all__ = ["file_dataset"]
