"""EpochLoader: a DataLoader that tells each worker which files it will need next, and can go on in mid-epoch."""

from collections.abc import Iterator
from typing import Any

from shoalfs.client.adapters.clients import missing
from shoalfs.client.adapters.epoch import Batch, Position, Share, announced

try:
    import torch
    from torch import distributed
    from torch.utils.data import DataLoader
except ImportError as error:
    raise missing("torch", "'shoalfs[torch]'") from error


class _Order:
    """The batches of one epoch, for a DataLoader as its batch sampler."""

    def __init__(self, share: Share, seed: int, workers: int, *, shuffle: bool) -> None:
        self.share = share
        self.seed = seed
        self.begin = Position(0, 0)
        self._workers = max(1, workers)
        self._shuffle = shuffle

    def __len__(self) -> int:
        return len(self.share)

    def __iter__(self) -> Iterator[Batch]:
        """DataLoader calls this more than once for an epoch."""
        epoch, first = self.begin
        return announced(self.share.batches(self._files(epoch), first), self._workers, self.share.batch_size)

    def _files(self, epoch: int) -> Any:
        if not self._shuffle:
            return range(self.share.files)
        return torch.randperm(self.share.files, generator=torch.Generator().manual_seed(self.seed + epoch))


class EpochLoader(DataLoader):
    """A DataLoader for a FileDataset or a MountedDataset. ``options`` are further ones of DataLoader.

    Each iteration is an epoch of its own, shuffled by ``seed`` and the number of the epoch. Each of ``ranks`` gets its
    part, and as many batches as the others; by default they are those of torch.distributed, if it is initialized.
    """

    def __init__(
        self,
        dataset: Any,
        batch_size: int,
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        rank: int | None = None,
        ranks: int | None = None,
        num_workers: int = 0,
        **options: Any,
    ) -> None:
        if not options.get("in_order", True):
            raise ValueError("in_order=False: files are fetched ahead in the order of the batches only")
        is_distributed = distributed.is_available() and distributed.is_initialized()
        rank = rank if rank is not None else distributed.get_rank() if is_distributed else 0
        ranks = ranks if ranks is not None else distributed.get_world_size() if is_distributed else 1
        self._order = _Order(
            Share(len(dataset), batch_size, rank, ranks, drop_last), seed, num_workers, shuffle=shuffle
        )
        self._next = Position(0, 0)  # where the next iteration begins
        self._reached = self._next  # where the program is
        options.setdefault("persistent_workers", num_workers > 0)  # they keep their clients and caches
        super().__init__(dataset, batch_sampler=self._order, num_workers=num_workers, **options)

    def __iter__(self) -> Iterator[Any]:
        self._order.begin = self._reached = self._next
        self._next = Position(self._next.epoch + 1, 0)
        return self._counted(super().__iter__())

    def _counted(self, batches: Iterator[Any]) -> Iterator[Any]:
        epoch, first = self._reached
        for number, batch in enumerate(batches, first + 1):
            self._reached = Position(epoch, number) if number < len(self._order) else Position(epoch + 1, 0)
            yield batch

    def set_epoch(self, epoch: int) -> None:
        """The next iteration is this epoch. If a state was loaded that is in this epoch, it goes on from there."""
        if epoch != self._next.epoch:
            self._next = Position(epoch, 0)
        self._reached = self._next

    def state_dict(self) -> dict[str, Any]:
        """Where the program is: after the batch that it got last."""
        return {**self._reached._asdict(), **self._identity()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go on after the batch that was the last one. Raises ValueError if that is impossible: in the middle of an
        epoch the files, the seed, the batch size and the number of ranks have to be the same."""
        for name, value in self._identity().items():
            if state["batch"] and state[name] != value:
                raise ValueError(f"{name} is {value} and was {state[name]}: an epoch can only go on with the same")
        self._next = self._reached = Position(state["epoch"], state["batch"])

    def _identity(self) -> dict[str, Any]:
        share = self._order.share
        return {"files": share.files, "seed": self._order.seed, "batch_size": share.batch_size, "ranks": share.ranks}
