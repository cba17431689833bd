"""Trains with each library on two ranks, and writes down which samples each rank got in each epoch.

Usage: training_job.py DIRECTORY COUNT OUTPUT. The files DIRECTORY/0 to COUNT - 1, in a mount, hold their numbers. The
ranks are forked, so that the libraries are imported once.
"""

import json
import multiprocessing
import os
import sys
import traceback
from pathlib import Path

import lightning
import torch
from accelerate import Accelerator
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import distributed
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from transformers import Trainer, TrainingArguments

from shoalfs.torch import EpochLoader, FileDataset

DIRECTORY, COUNT, OUTPUT = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])
BATCH, EPOCHS, RANKS = 4, 3, 2
STEPS = COUNT // BATCH // RANKS  # of an epoch
STOP = STEPS + 2  # jobs are resumed after this step, in their second epoch


def load(path, data):
    return {"number": int(data)}


DATASET = FileDataset([f"/{number}" for number in range(COUNT)], load, target=DIRECTORY)


def numbers(loader):
    return [batch["number"].tolist() for _ in range(EPOCHS) for batch in loader]


def accelerate_plain():
    return numbers(Accelerator(cpu=True).prepare(DataLoader(DATASET, BATCH, shuffle=True)))


def accelerate_unprepared():
    Accelerator(cpu=True)
    return numbers(EpochLoader(DATASET, BATCH))


def accelerate_prepared():
    return numbers(Accelerator(cpu=True).prepare(EpochLoader(DATASET, BATCH)))


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.seen = []

    def training_step(self, batch):
        self.seen.append(batch["number"].tolist())
        return self.weight.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

    def train_dataloader(self):
        return EpochLoader(DATASET, BATCH)


def fit(loader=None, resume=None, **options):
    module = Module()
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    options["enable_checkpointing"] = "callbacks" in options
    trainer = lightning.Trainer(accelerator="cpu", devices=RANKS, strategy="ddp", max_epochs=EPOCHS, **quiet, **options)
    trainer.fit(module, loader, ckpt_path=resume)
    return module.seen


EARLY = EpochLoader(DATASET, BATCH)  # made before the ranks know each other, as in most programs for Lightning


def lightning_resumed():
    saving = ModelCheckpoint(OUTPUT / "lightning", "{step}", every_n_train_steps=STOP, save_top_k=-1)
    whole = fit(EARLY, callbacks=[saving])
    assert fit(resume=OUTPUT / f"lightning/step={STOP}.ckpt") == whole[STOP:]
    return whole


def lightning_reloaded():
    return fit(reload_dataloaders_every_n_epochs=1)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.seen = []

    def forward(self, number):
        self.seen.append(number.tolist())
        return {"loss": self.weight.sum()}


class EpochTrainer(Trainer):
    def get_train_dataloader(self):
        return EpochLoader(DATASET, BATCH)


def train(kind, *, resume=False):
    model, directory = Model(), OUTPUT / kind.__name__
    arguments = TrainingArguments(
        directory,
        per_device_train_batch_size=BATCH,
        num_train_epochs=EPOCHS,
        save_steps=STOP,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    checkpoint = str(directory / f"checkpoint-{STOP}") if resume else None
    kind(model, arguments, train_dataset=DATASET).train(checkpoint)
    distributed.barrier()
    return model.seen


def trainer_resumed():
    whole = train(Trainer)
    assert train(Trainer, resume=True) == whole[STOP:]
    return whole


def trainer_own_loader():
    return train(EpochTrainer)


def trainer_own_loader_resumed():
    return train(EpochTrainer, resume=True)


def stateful_resumed():
    seen, state = [], None
    for epoch in (0, 1, 1, 2):
        sampler = DistributedSampler(DATASET)
        sampler.set_epoch(epoch)
        loader = StatefulDataLoader(DATASET, BATCH, sampler=sampler)
        if len(seen) == STOP:
            loader.load_state_dict(state)
        for batch in loader:
            seen.append(batch["number"].tolist())
            if len(seen) == STOP:
                state = loader.state_dict()
                break
    return seen


JOBS = (
    accelerate_plain,
    accelerate_unprepared,
    accelerate_prepared,
    lightning_resumed,
    lightning_reloaded,
    trainer_resumed,
    trainer_own_loader,
    trainer_own_loader_resumed,
    stateful_resumed,
)


def run_rank(rank):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(RANKS), LOCAL_WORLD_SIZE=str(RANKS))
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1", GLOO_SOCKET_IFNAME="lo")  # the ranks meet in a file
    distributed.init_process_group("gloo", f"file://{OUTPUT}/group", rank=rank, world_size=RANKS)
    results = {}
    for job in JOBS:
        try:
            results[job.__name__] = job()
        except Exception:
            results[job.__name__] = traceback.format_exc()
    (OUTPUT / f"{rank}.json").write_text(json.dumps(results))
    distributed.barrier()


if __name__ == "__main__":
    ranks = [multiprocessing.get_context("fork").Process(target=run_rank, args=(rank,)) for rank in range(RANKS)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
    sys.exit(any(process.exitcode for process in ranks))
