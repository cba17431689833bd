"""The code with which inference servers keep key-value blocks in files, called without a model or a GPU.

A tier has numbered blocks below the current directory. `store` and `load` move one block from and to ``buffer``, and
return whether they could. The servers have no stable interface for this, so outside.txt pins their releases.
"""

import mmap
import os
import select
import threading
import time
import uuid
from itertools import count
from types import SimpleNamespace

from shoalfs.cli.bench.workloads import hashed_name

_POLL_S = 0.0005


class Plain:
    """What all three do, without their packages: a hashed name in one directory, written under a temporary name."""

    def __init__(self, directory, size):
        self.directory, self.buffer = os.path.abspath(directory), mmap.mmap(-1, size)
        os.makedirs(directory, exist_ok=True)

    def key(self, number):
        return f"{self.directory}/{hashed_name(str(number))}"

    def has(self, number):
        return os.path.exists(self.key(number))

    def store(self, number):
        if not self.has(number):
            with open(temporary := f"{self.directory}/{uuid.uuid4().hex}.tmp", "wb") as file:
                file.write(self.buffer)
            os.rename(temporary, self.key(number))
        return True

    def load(self, number):
        with open(self.key(number), "rb", buffering=0) as file:
            return file.readinto(self.buffer) == len(self.buffer)


class LMCache(Plain):
    """LMCache's L2 adapter `fs`, with a directory for temporary files as docs/guide/caches.md advises."""

    def __init__(self, directory, size):
        import torch
        from lmcache.cli.commands.bench.l2_adapter_bench.data import make_memory_objects
        from lmcache.v1.distributed.l2_adapters.fs_l2_adapter import FSL2Adapter, FSL2AdapterConfig

        super().__init__(directory, size)
        self._objects = make_memory_objects(torch.frombuffer(self.buffer, dtype=torch.uint8), 1, size, 0)
        self._tier = FSL2Adapter(FSL2AdapterConfig(self.directory, relative_tmp_dir=f"tmp-{uuid.uuid4().hex}"))

    def key(self, number):
        from lmcache.v1.distributed.api import ObjectKey

        return ObjectKey(chunk_hash=bytes.fromhex(hashed_name(str(number))), model_name="bench", kv_rank=0)

    def has(self, number):
        task = self._tier.submit_lookup_and_lock_task([self.key(number)], {})
        _wait(self._tier.get_lookup_and_lock_event_fd())
        return bool(self._tier.query_lookup_and_lock_result(task).get_indices_list())

    def store(self, number):
        task = self._tier.submit_store_task([self.key(number)], self._objects)
        _wait(self._tier.get_store_event_fd())
        return self._tier.pop_completed_store_tasks()[task].is_successful()

    def load(self, number):
        task = self._tier.submit_load_task([self.key(number)], self._objects)
        _wait(self._tier.get_load_event_fd())
        return bool(self._tier.query_load_result(task).get_indices_list())


def _wait(event_fd):
    select.select([event_fd], [], [])
    os.eventfd_read(event_fd)


class VLLM(Plain):
    """vLLM's secondary tier `fs`. This class plays the scheduler, and makes up the description of a model."""

    def __init__(self, directory, size):
        from vllm.v1.kv_offload import base
        from vllm.v1.kv_offload.tiering.base import ParentContext
        from vllm.v1.kv_offload.tiering.fs.manager import FileSystemTierManager

        super().__init__(directory, size)
        config = SimpleNamespace(
            model=SimpleNamespace(name="bench", dtype="uint8"),
            cache=SimpleNamespace(tokens_per_hash=16),
            parallel=SimpleNamespace(
                tp_size=1, pp_size=1, pcp_size=1, dcp_size=1, rank=0, is_parallelism_agnostic=True
            ),
            groups=[],
            canonical_layout=False,
            replicated_layout=False,
        )
        parent = ParentContext(threading.Lock(), memoryview(self.buffer).cast("B", (1, size)))
        self._base, self._numbers = base, count()
        self._tier = FileSystemTierManager(
            SimpleNamespace(config=config, blocks_per_chunk=1), parent, "fs", self.directory
        )

    def key(self, number):
        return self._base.make_offload_key(bytes.fromhex(hashed_name(str(number))), 0)

    def has(self, number):
        request = self._base.ReqContext(str(next(self._numbers)))
        while (found := self._tier.lookup(self.key(number), request)) is self._base.LookupResult.RETRY:
            self._tier.on_schedule_end(self._base.ScheduleEndContext((), (), ()))
            time.sleep(_POLL_S)
        self._tier.on_request_finished(request)
        return found is self._base.LookupResult.HIT

    def store(self, number):
        return self._run(self._tier.submit_store, number)

    def load(self, number):
        return self._run(self._tier.submit_load, number)

    def _run(self, submit, number):
        submit(
            SimpleNamespace(
                job_id=next(self._numbers), keys=[self.key(number)], chunk_ids=[0], materialize=lambda: True
            )
        )
        while not (ended := self._tier.get_finished_jobs()):
            time.sleep(_POLL_S)
        return ended[0].success


class SGLang(Plain):
    """SGLang's storage backend `file`."""

    def __init__(self, directory, size):
        import torch
        from sglang.srt.mem_cache.hicache_storage import HiCacheFile, HiCacheStorageConfig

        super().__init__(directory, size)
        alone = {"tp_rank": 0, "tp_size": 1, "pp_rank": 0, "pp_size": 1, "attn_cp_rank": 0, "attn_cp_size": 1}
        config = HiCacheStorageConfig(
            **alone, is_mla_model=False, enable_storage_metrics=False, is_page_first_layout=True, model_name="bench"
        )
        self._tensor = torch.frombuffer(self.buffer, dtype=torch.uint8)
        self._tier = HiCacheFile(config, self.directory)

    def key(self, number):
        return hashed_name(str(number))

    def has(self, number):
        return self._tier.exists(self.key(number))

    def store(self, number):
        return self._tier.set(self.key(number), self._tensor)

    def load(self, number):
        return self._tier.get(self.key(number), self._tensor) is not None


SERVERS = {"LMCache": LMCache, "vLLM": VLLM, "SGLang": SGLang}
TIERS = {"plain": Plain, **SERVERS}
