"""EpochLoader: a DataLoader that announces to each worker the files that it will need next, and can resume in
mid-epoch."""

import hashlib
import multiprocessing
import os
import random
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NoReturn

from shoalfs.adapters.clients import missing
from shoalfs.adapters.epoch import Batch, Position, Share, announced
from shoalfs.adapters.frozen_batches import groups_for
from shoalfs.adapters.torch_datasets import FileDataset, MountedDataset
from shoalfs.adapters.window_order import WindowOrder, batches_by_chunks
from shoalfs.base.private_names import require
from shoalfs.datasets.version import Files
from shoalfs.host import mountinfo

if TYPE_CHECKING:
    from shoalfs.datasets.order import Groups

try:
    import torch
    from torch import distributed
    from torch.utils.data import DataLoader, DistributedSampler
except ImportError as error:
    raise missing("torch", "'shoalfs[torch]'") from error

_REBUILT: Final = (
    "another loader was built from an EpochLoader, as accelerator.prepare and skip_first_batches do, and would get the "
    "wrong samples: iterate the EpochLoader itself, or give the library a plain DataLoader of the same dataset"
)
_OF_VERSION: Final = " of version "
_DIVIDED_IN: Final = ", divided in epoch "
_BY_CHUNKS: Final = (
    "this epoch was begun by shoalfs 0.3.0, and is finished in its order, which mixes files that are sorted by class "
    "poorly; later epochs are well mixed"
)
_OWN_ORDER: Final = (
    "EpochLoader takes no sampler or batch_sampler, because it makes the order itself: use a plain DataLoader of the "
    "same dataset, also for Lightning's predict"
)


class _Order:
    """The batches of the current epoch, and where the program is. ``rank``, ``ranks`` None: those of torch.distributed,
    which may be initialized after the loader was made.

    The files are divided among the ranks anew only in an epoch that the program has named. A rank that counts epochs
    itself may be ahead of the others, because it alone has iterated; it keeps its files, and changes their order.
    """

    def __init__(
        self, whole: Share, rank: int | None, ranks: int | None, seed: int, workers: int, *, shuffle: bool
    ) -> None:
        self.seed = seed
        self.shuffle = shuffle
        self.groups: Groups | None = None  # shuffle by these, within ``window_bytes``
        self.window_bytes = 0
        self.epoch_by_chunks: int | None = None  # the one that was resumed from a state of 0.3.0
        self.begin = Position(0, 0)  # of the current iteration
        self.reached = self.begin  # after the batch that the program got last
        self.next = self.begin  # where the next iteration begins
        self.is_resumed = False
        self.divided_in = 0  # the epoch that says which files each rank has
        self._is_chosen = True  # the program has set ``next``
        self._looks = 0  # iterations in a row that were left after at most one batch
        self._whole = whole
        self._rank = rank
        self._ranks = ranks
        self._workers = max(1, workers)

    @property
    def share(self) -> Share:
        if distributed.is_available() and distributed.is_initialized():
            self._rank = distributed.get_rank() if self._rank is None else self._rank
            self._ranks = distributed.get_world_size() if self._ranks is None else self._ranks
        return replace(self._whole, rank=self._rank or 0, ranks=1 if self._ranks is None else self._ranks)

    def __len__(self) -> int:
        return len(self.share)

    def __iter__(self) -> Iterator[Batch]:
        """DataLoader calls this more than once for an epoch."""
        share, (epoch, first) = self.share, self.begin
        if self._rank is None and share.ranks > 1:
            raise ValueError(f"ranks={share.ranks} without rank: pass rank=, or initialize torch.distributed")
        divided_in = self.division_of(epoch)
        if self.groups is not None:
            shuffle = random.Random(f"{self.seed} {epoch}").shuffle  # noqa: S311 - no secret
            if epoch == self.epoch_by_chunks:
                batches, run_files = batches_by_chunks(self.groups, share, self._workers, self.window_bytes, shuffle), 1
            else:
                order = WindowOrder(self.groups, share, self._workers, self.window_bytes)
                to_ranks = shuffle if divided_in == epoch else random.Random(f"{self.seed} {divided_in}").shuffle  # noqa: S311
                batches, run_files = order.batches(to_ranks, shuffle), order.run_files
            return announced(islice(batches, first, None), self._workers, share.batch_size, run_files=run_files)
        files: Any = self._permutation(share.files, divided_in) if self.shuffle else range(share.files)
        if self.shuffle and divided_in != epoch:
            own = files[share.rank :: share.ranks]
            own[:] = own[self._permutation(len(own), epoch)]
        return announced(share.batches(files, first), self._workers, share.batch_size)

    def division_of(self, epoch: int) -> int:
        """The epoch in which the files of ``epoch`` were divided among the ranks."""
        return self.divided_in if self.shuffle and self.share.ranks > 1 else epoch

    def _permutation(self, length: int, epoch: int) -> Any:
        return torch.randperm(length, generator=torch.Generator().manual_seed(self.seed + epoch))

    def start(self) -> None:
        """An iteration begins. A look at one batch does not count as an epoch among several ranks: often only one rank
        looks, and its state would be an epoch ahead of the others' from then on."""
        was_look = self.reached.epoch == self.begin.epoch and self.reached.batch <= self.begin.batch + 1
        if was_look and not self._is_chosen and self.share.ranks > 1:
            self._looks += 1
            if self._looks == 3:
                warnings.warn("next(iter(loader)) gives the same batch each time: keep the iterator", stacklevel=3)
        else:
            self.begin, self._looks = self.next, 0
        self.reached, self.next, self._is_chosen = self.begin, Position(self.begin.epoch + 1, 0), False

    def go_to(self, position: Position, divided_in: int) -> None:
        self.next = self.reached = position
        self.divided_in, self._is_chosen = divided_in, True

    def set_epoch(self, epoch: int) -> None:
        if epoch != self.next.epoch or not self.next.batch:  # else a loaded state has said how to go on
            self.go_to(Position(epoch, 0), epoch)


class _Batches:
    """One iteration. As with a DataLoader's, the program may catch the error of a batch and ask for the next one."""

    def __init__(self, order: _Order, batches: Any) -> None:
        self._order = order
        self._batches = batches
        self._begin = order.begin
        self._count = len(order)
        self._asked = 0

    def __iter__(self) -> _Batches:
        return self

    def __len__(self) -> int:
        return self._count

    def __next__(self) -> Any:
        """A batch that fails counts once a later one has come: a program that ends with the error repeats it."""
        epoch, first = self._begin
        self._asked += 1
        try:
            batch = next(self._batches)
        except StopIteration:
            if self._order.reached.epoch == epoch:
                self._order.reached = Position(epoch + 1, 0)
            raise
        # With workers a call may fail without using up a batch, after a timeout or Ctrl-C.
        number = first + getattr(self._batches, "_rcvd_idx", self._asked)
        self._order.reached = Position(epoch, number) if number < self._count else Position(epoch + 1, 0)
        return batch


class _BatchSampler:
    """What other libraries find as ``batch_sampler``. A loader that they build around it would share the batches out
    to the ranks a second time, and never change the epoch."""

    def __init__(self, order: _Order) -> None:
        self._order = order

    def __len__(self) -> int:
        return len(self._order)

    def __iter__(self) -> NoReturn:
        raise TypeError(_REBUILT)


class _Sampler(DistributedSampler):
    """What they find as ``sampler``. By its class Lightning knows that the loader is shared out to the ranks."""

    def __init__(self, order: _Order) -> None:
        self._order = order

    def __len__(self) -> int:
        return self._order.share.size

    def __iter__(self) -> NoReturn:
        raise TypeError(_REBUILT)

    def set_epoch(self, epoch: int) -> None:
        # Lightning Fabric counts from 0 again after a restart.
        self._order.set_epoch(self._order.next.epoch if self._order.is_resumed else epoch)


class EpochLoader(DataLoader):
    """A DataLoader for a FileDataset or a MountedDataset, which fetches files ahead and can resume within an epoch.

    Each iteration is an epoch of its own, shuffled by ``seed`` and the number of the epoch. Each of ``ranks`` gets its
    part, and as many batches as the others; by default they are those of torch.distributed, once it is initialized.
    ``options`` are further ones of DataLoader.

    The option ``window_bytes``, for files of :func:`shoalfs.open_dataset`, lets each worker read short runs of
    neighbouring files at once, and mix them in this much memory. Batches stay about as mixed as without it.

    >>> from shoalfs.torch import EpochLoader, FileDataset
    >>> paths = ["/0", "/1", "/2", "/3"]
    >>> with shoalfs.connect() as client:
    ...     _ = client.write_many([(path, path.encode()) for path in paths])
    >>> loader = EpochLoader(FileDataset(paths), batch_size=2, shuffle=False)
    >>> next(iter(loader))
    [b'/0', b'/1']
    >>> resumed = EpochLoader(FileDataset(paths), batch_size=2, shuffle=False)
    >>> resumed.load_state_dict(loader.state_dict())
    >>> list(resumed)
    [[b'/2', b'/3']]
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
        if options.pop("sampler", None) is not None or options.pop("batch_sampler", None) is not None:
            raise ValueError(_OWN_ORDER)
        whole = Share(len(dataset), batch_size, drop_last=drop_last)
        self._order = _Order(whole, rank, ranks, seed, num_workers, shuffle=shuffle)
        self._order.window_bytes = options.pop("window_bytes", 0)
        self._order.groups = groups_for(self._paths_of(dataset), self._order.window_bytes, shuffle=shuffle)
        len(self._order)  # raises ValueError for a wrong rank
        self._hashed: tuple[Sequence[Any], str] | None = None
        options.setdefault("persistent_workers", num_workers > 0)  # they keep their clients and caches
        if num_workers and multiprocessing.get_start_method(allow_none=True) in (None, "forkserver"):
            # Python's default, forkserver, runs the script again, and gives each worker a copy of all paths. That it
            # is set shows no choice of the program: any use of multiprocessing sets it, such as a progress bar's lock.
            options.setdefault("multiprocessing_context", "fork")
        super().__init__(dataset, batch_sampler=_BatchSampler(self._order), num_workers=num_workers, **options)
        # DataLoader refuses to have these set.
        self.__dict__.update(sampler=_Sampler(self._order), batch_size=batch_size, drop_last=drop_last)

    @property
    def _index_sampler(self) -> _Order:
        """Where DataLoader's iterators get their batches."""
        return self._order

    def __iter__(self) -> Iterator[Any]:
        require(f"torch {torch.__version__}", DataLoader, "_index_sampler")
        self._order.start()
        batches = super().__iter__()
        if self.num_workers:
            require(f"torch {torch.__version__}", batches, "_rcvd_idx")
        return _Batches(self._order, batches)

    def set_epoch(self, epoch: int) -> None:
        """The next iteration is this epoch. If a state was loaded that is in this epoch, it continues from there."""
        self._order.set_epoch(epoch)

    def state_dict(self) -> dict[str, Any]:
        """Where the program is: after the batch that it got last."""
        reached = self._order.reached
        identity = self._identity(by_chunks=reached.epoch == self._order.epoch_by_chunks)
        if (divided_in := self._order.division_of(reached.epoch)) != reached.epoch:
            identity["ranks"] = f"{identity['ranks']}{_DIVIDED_IN}{divided_in}"
        return {**reached._asdict(), **identity}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue after the batch that was the last one. Raises ValueError if that is impossible: in the middle of an
        epoch the paths and their order, ``shuffle``, the seed, the batch size and the number of ranks must be the
        same. If ``state["files"]`` is a number, as release 0.2.0 saved it, only the number of paths is compared.
        The version of a frozen data set must be the same between epochs, too."""
        ranks, _, divided_in = str(state["ranks"]).partition(_DIVIDED_IN)
        state = {**state, "ranks": int(ranks)}
        saved, version = str(state["files"]).partition(_OF_VERSION)[2], self._version()
        if saved and saved != version:
            raise ValueError(
                f"the state is of version {saved}, and the data of {version or 'no version'}: open NAME@{saved}, or "
                "call set_epoch instead to go on with other data"
            )
        has_window = self._order.groups is not None
        by_chunks = has_window and state["batch"] > 0 and ", layout " in str(state["files"])
        identity = self._identity(by_chunks=by_chunks)
        if isinstance(state["files"], int) and not has_window:  # a number does not say in which order the epoch began
            identity["files"] = self._order.share.files
        for name, value in identity.items():
            if state["batch"] and state[name] != value:
                raise ValueError(
                    f"{name} is {value} and was {state[name]}: it must not change in the middle of an epoch"
                )
        if by_chunks:
            warnings.warn(_BY_CHUNKS, stacklevel=2)
        self._order.epoch_by_chunks = state["epoch"] if by_chunks else None
        self._order.go_to(Position(state["epoch"], state["batch"]), int(divided_in or state["epoch"]))
        self._order.is_resumed = True

    def _identity(self, *, by_chunks: bool) -> dict[str, Any]:
        """A further key would make torch.distributed.checkpoint refuse older checkpoints, which lack it."""
        share = self._order.share
        files = f"{share.files} paths with hash {self._paths_hash()} and shuffle={bool(self._order.shuffle)}"
        if (groups := self._order.groups) is not None:
            word, layout = ("layout", groups.group_of) if by_chunks else ("places", groups.file_at)
            files += f", window_bytes={self._order.window_bytes}, num_workers={self.num_workers}"
            files += f", {word} {hashlib.blake2b(layout, digest_size=8).hexdigest()}"
        if version := self._version():
            files += _OF_VERSION + version
        return {"files": files, "seed": self._order.seed, "batch_size": share.batch_size, "ranks": share.ranks}

    @staticmethod
    def _paths_of(dataset: Any) -> Sequence[Any]:
        return dataset.paths if isinstance(dataset, FileDataset | MountedDataset) else ()

    def _version(self) -> str:
        """The digest of the frozen data set that has the first file; empty if none has."""
        paths = self._paths_of(self.dataset)
        if isinstance(paths, Files):
            return paths.version.digest
        if not isinstance(self.dataset, MountedDataset) or not len(paths):
            return ""
        mount = mountinfo.mount_of(os.path.realpath(os.fsdecode(paths[0])), mountinfo.mounts())
        return mount.dataset[1] if mount and mount.dataset else ""

    def _paths_hash(self) -> str:
        paths = self._paths_of(self.dataset)
        if isinstance(paths, Files):
            return paths.selection_hash
        if self._hashed is None or self._hashed[0] is not paths:
            digest = hashlib.blake2b(digest_size=8)
            for path in paths:
                digest.update(os.fsencode(path) + b"\0")
            self._hashed = paths, digest.hexdigest()
        return self._hashed[1]
