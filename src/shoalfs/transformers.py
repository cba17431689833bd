"""Checkpoints of Hugging Face's Trainer that are whole or absent. See docs/guide/hugging_face.md."""

from shoalfs.adapters.trainer import PublishingTrainer

__all__ = ["PublishingTrainer"]
