"""Checkpoints of torch.distributed.checkpoint that are whole or absent. See docs/guide/checkpoints.md."""

from shoalfs.adapters.torch_checkpoint import PublishingWriter

__all__ = ["PublishingWriter"]
