"""Reads file_dataset under TensorFlow's distribution strategies, and saves the paths that each worker got.

Arguments: the cluster's state, the directory of the files, their number, and a directory for the results. It needs a
network of its own, because its ports are fixed.
"""

import json
import multiprocessing
import os
import sys
from pathlib import Path

os.environ.update(TF_CPP_MIN_LOG_LEVEL="3", NO_GCE_CHECK="true", no_proxy="*", no_grpc_proxy="*")

import tensorflow as tf

from shoalfs.tensorflow import file_dataset

STATE, DIRECTORY, COUNT, OUTPUT = sys.argv[1:]


def batches(**options):
    source = file_dataset([f"{DIRECTORY}/{n}" for n in range(int(COUNT))], read_together=8, state=STATE, **options)
    return source.map(lambda path, _: path).batch(10)


def two_epochs(strategy, distributed):
    local = strategy.experimental_local_results
    return [
        [path.decode() for batch in distributed for part in local(batch) for path in part.numpy()] for _ in range(2)
    ]


def worker(rank):
    workers = {"worker": ["127.0.0.1:7700", "127.0.0.1:7701"]}
    os.environ["TF_CONFIG"] = json.dumps({"cluster": workers, "task": {"type": "worker", "index": rank}})
    strategy, found = tf.distribute.MultiWorkerMirroredStrategy(), {}
    for way, options in {
        "ranks": {"rank": rank, "ranks": 2, "reshuffle": False},
        "reshuffled": {"rank": rank, "ranks": 2, "reshuffle": True},
        "no ranks": {},
    }.items():
        dataset = batches(**options)
        if rank == 0:
            next(iter(dataset))
        found[way] = two_epochs(strategy, strategy.experimental_distribute_dataset(dataset))
    distributed = strategy.distribute_datasets_from_function(
        lambda context: batches(rank=context.input_pipeline_id, ranks=context.num_input_pipelines, reshuffle=True)
    )
    found["from a function"] = two_epochs(strategy, distributed)
    try:
        two_epochs(strategy, strategy.experimental_distribute_dataset(batches(reshuffle=True)))
    except tf.errors.OpError as error:
        found["reshuffled without ranks"] = error.message
    Path(OUTPUT, f"{rank}.json").write_text(json.dumps(found))
    strategy.reduce("sum", strategy.run(lambda: tf.constant(1)), axis=None)  # neither leaves before the other is done


def alone():
    (processor,) = tf.config.list_physical_devices("CPU")
    tf.config.set_logical_device_configuration(processor, [tf.config.LogicalDeviceConfiguration()] * 2)
    strategy = tf.distribute.MirroredStrategy(["CPU:0", "CPU:1"])
    epochs = two_epochs(strategy, strategy.experimental_distribute_dataset(batches(reshuffle=True)))
    Path(OUTPUT, "alone.json").write_text(json.dumps(epochs))


if __name__ == "__main__":
    fork = multiprocessing.get_context("fork").Process
    processes = [fork(target=worker, args=(0,), daemon=True), fork(target=worker, args=(1,), daemon=True)]
    processes.append(fork(target=alone, daemon=True))
    for process in processes:
        process.start()
    for process in processes:
        process.join(120)
    sys.exit(any(process.exitcode != 0 for process in processes))
