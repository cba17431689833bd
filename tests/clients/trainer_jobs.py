"""Runs programs that use transformers, each in a fork, so that the libraries are imported once.

Each line of the standard input is a job: a JSON list with the source of each rank. The answer is a line with their exit
codes. The first argument is a directory for the files in which the ranks meet.
"""

import json
import multiprocessing
import os
import sys
from contextlib import suppress

import torch
import torch._dynamo
from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2LMHeadModel, GPT2Tokenizer  # noqa: F401 - for the forks

import shoalfs.transformers  # noqa: F401 - likewise


def run_rank(source, rank, ranks, meeting):
    os.dup2(2, 1)
    if ranks > 1:
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks))
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1", GLOO_SOCKET_IFNAME="lo")
        torch.distributed.init_process_group("gloo", f"file://{meeting}", rank=rank, world_size=ranks)
    exec(source, {"__name__": "__main__"})
    if ranks > 1:
        with suppress(RuntimeError):  # the other rank may exit as soon as it has passed
            torch.distributed.barrier()


if __name__ == "__main__":
    for number, line in enumerate(sys.stdin):
        sources, meeting = json.loads(line), f"{sys.argv[1]}/group-{number}"
        processes = [
            multiprocessing.get_context("fork").Process(target=run_rank, args=(source, rank, len(sources), meeting))
            for rank, source in enumerate(sources)
        ]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
        print(json.dumps([process.exitcode for process in processes]), flush=True)
