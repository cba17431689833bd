"""DLIO, the program of MLPerf Storage, scaled down. Workloads as in programs.py, which yield what DLIO reports."""

import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from shoalfs.cli.bench.workloads import MIB

# Changes to its workload unet3d_a100. `small` has the sizes of MLPerf's RetinaNet, which this DLIO lacks. Its files are
# arrays instead of JPEGs, whose decoding would take all processors.
WORKLOADS = {
    "small": {
        "dataset.format": "npy",
        "dataset.record_length": 322_957,
        "dataset.record_length_stdev": 0,
        "dataset.record_length_resize": 4_096,
        "reader.batch_size": 24,
        "train.computation_time": 0.04755,
    },
    "large": {"dataset.record_length": 146_600_628 // 8, "dataset.record_length_stdev": 68_341_808 // 8},
}
CHECKPOINT_BYTES = 499_153_191  # as in unet3d_a100


def _dlio(name, files, settings, report=None):
    """Returns the contents of one of its reports."""
    common = {"dataset.data_folder": os.path.abspath(name), "dataset.num_files_train": files, "train.epochs": 1}
    settings = common | {"workflow.checkpoint": False} | WORKLOADS[name] | settings
    with TemporaryDirectory() as output:
        command = [sys.executable, "-m", "dlio_benchmark.main", "workload=unet3d_a100", f"hydra.run.dir={output}"]
        command += [f"++workload.{key}={value}" for key, value in settings.items()]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        if done.returncode:
            sys.exit(f"{' '.join(command)}:\n{done.stderr[-2000:]}")
        return report and json.loads(Path(output, report).read_text())


def dlio_generate(me, name, files):
    yield
    _dlio(name, files, {"workflow.generate_data": True, "workflow.train": False})
    yield files


def dlio_train(me, name, files):
    """One epoch, because a second would come from the page cache."""
    yield
    yield _dlio(name, files, {}, "summary.json")["metric"]["train_au_mean_percentage"]


def dlio_checkpoint(me):
    """Have DLIO save a checkpoint, after an epoch of two steps.

    DLIO leaves checkpoints out of the utilisation, and reports their duration.
    """
    yield
    with TemporaryDirectory(dir=".") as folder:
        settings = {"checkpoint_folder": folder, "checkpoint_after_epoch": 1, "model_size": CHECKPOINT_BYTES}
        settings = {f"checkpoint.{key}": value for key, value in settings.items()} | {"workflow.checkpoint": True}
        epochs = _dlio("small", 2 * WORKLOADS["small"]["reader.batch_size"], settings, "per_epoch_stats.json")
    yield CHECKPOINT_BYTES / MIB / float(epochs["1"]["ckpt1"]["duration"])
