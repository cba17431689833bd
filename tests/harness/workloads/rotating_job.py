"""``rotating_job.py train RUN`` saves checkpoints and keeps one; ``serve RUN`` loads the newest again and again, prints
each new step, and fails unless it is whole. Both end by themselves after ten minutes."""

import os
import random
import sys
import time

import shoalfs

SHARDS, SHARD_BYTES, LIFE_S = 6, 200_000, 600


def shard(step, number):
    return random.Random(f"{step} {number}").randbytes(SHARD_BYTES)


def load(run):
    """Returns the step; None if the checkpoint was removed meanwhile."""
    newest = shoalfs.latest_checkpoint(run)
    step = int(newest.rpartition("-")[2])
    try:
        for number in range(SHARDS):
            with open(f"{newest}/{number}", "rb") as file:
                assert file.read() == shard(step, number), f"{newest}/{number} has other bytes"
    except FileNotFoundError:
        assert not os.path.exists(newest), f"{newest} is there in part"
        return None
    return step


def train(run, until):
    step = load(run) + 1 if os.path.lexists(f"{run}/latest") else 0
    with open(f"{run}/log", "a", buffering=1) as log:
        while time.monotonic() < until:
            os.mkdir(staged := f"{run}/staged-{os.getpid()}-{step}")
            for number in range(SHARDS):
                with open(f"{staged}/{number}", "wb") as file:
                    file.write(shard(step, number))
                log.write(f"step {step}, shard {number}\n")
                time.sleep(0.1)
            shoalfs.publish(staged, f"{run}/step-{step}", keep=1, expect_files=SHARDS)
            step += 1


def serve(run, until):
    last = None
    while time.monotonic() < until:
        if (step := load(run)) not in (None, last):
            print(last := step, flush=True)
        time.sleep(0.05)


if __name__ == "__main__":
    {"train": train, "serve": serve}[sys.argv[1]](sys.argv[2], time.monotonic() + LIFE_S)
