"""Ways in which projects subclass and configure Trainer. :func:`compare` runs one with a plain Trainer and with
PublishingTrainer, and checks that both leave the same. The Hub is a stub that reads the files: nothing is sent.
The ways whose names begin with ``ranks_`` run on two ranks.
"""

import json
import os
import shutil
import tempfile
import threading
import types
from pathlib import Path

import huggingface_hub
import pytest
import transformers
from accelerate import PartialState
from transformers import Trainer, TrainerCallback

import shoalfs
from shoalfs.transformers import PublishingTrainer

DATA = [{"input_ids": [1, number], "labels": [1, number]} for number in range(8)]
BEST = {"eval_strategy": "steps", "eval_steps": 2, "metric_for_best_model": "score", "load_best_model_at_end": True}
WAYS = {}


def way(function):
    WAYS[function.__name__] = function
    return function


class Job:
    """One of the two runs. ``seen``: what the project has observed."""

    def __init__(self, base, run):
        self.base, self.run, self.seen = base, run, []

    def before(self, other):
        """The class for a project's subclass of Trainer, as the manual says."""
        return other if self.base is Trainer else type("Mine", (self.base, other), {})

    def after(self, other):
        return other if self.base is Trainer else type("Mine", (other, self.base), {})

    def trainer(self, kind=None, callbacks=None, **options):
        transformers.set_seed(0)
        dropouts = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
        config = transformers.GPT2Config(n_layer=1, n_head=1, n_embd=4, vocab_size=8, **dropouts)
        model = transformers.GPT2LMHeadModel(config)
        usual = {"max_steps": 6, "save_steps": 2, "save_total_limit": 2, "per_device_train_batch_size": 2}
        args = transformers.TrainingArguments(str(self.run), use_cpu=True, disable_tqdm=True, **usual | options)
        return (kind or self.base)(model, args, train_dataset=DATA, eval_dataset=DATA, callbacks=callbacks)

    def train(self, kind=None, callbacks=None, resumes=None, **options):
        trainer = self.trainer(kind, callbacks, **options)
        trainer.train(resume_from_checkpoint=resumes)
        self.seen += [
            trainer.model.lm_head.weight.tolist(),
            os.path.basename(trainer.state.best_model_checkpoint or ""),
        ]
        return trainer


def contents(run):
    """The names in a run, with the bytes of those files that have no times or paths in them."""
    found = {}
    for path in sorted(run.rglob("*")):
        if path.name == "trainer_state.json":
            state = json.loads(path.read_text())
            best = state["best_model_checkpoint"]
            found[path.relative_to(run)] = best and Path(best).parts[-2:], state["best_metric"], state["epoch"]
        elif path.name not in ("latest", ".publish-lock", ".publish-manifest"):
            found[path.relative_to(run)] = path.suffix in (".txt", ".safetensors") and path.read_bytes()
    return found


def compare(name, place):
    results = []
    for base in (Trainer, PublishingTrainer):
        WAYS[name](job := Job(base, Path(place, base.__name__, "run")))
        PartialState().wait_for_everyone()
        results.append((job.seen, contents(job.run)))
    (seen, files), (own_seen, own_files) = results
    assert own_seen == seen, (own_seen, seen)
    assert own_files == files, sorted(set(own_files.items()) ^ set(files.items()), key=str)
    if steps := [int(path.name.partition("-")[2]) for path in job.run.glob("checkpoint-*")]:
        assert shoalfs.latest_checkpoint(job.run) == str(job.run / f"checkpoint-{max(steps)}")


def folder(run, state):
    return Path(run, f"checkpoint-{state.global_step}")


def scored(base, best_step):
    class Scored(base):
        def evaluate(self, *_, **__):
            metrics = {"eval_score": -abs(self.state.global_step - best_step)}
            self.control = self.callback_handler.on_evaluate(self.args, self.state, self.control, metrics)
            return metrics

    return Scored


# --- subclasses -------------------------------------------------------------------------------------------------------


class AddsAfterwards(Trainer):
    """As for moving averages and adapters, with both ways to find the checkpoint."""

    def _save_checkpoint(self, model, trial):
        super()._save_checkpoint(model, trial)
        if self.args.should_save:
            (folder(self.args.output_dir, self.state) / "average.txt").write_text("a")
            (folder(self._get_output_dir(trial), self.state) / "adapter.txt").write_text("b")
            (folder(self.args.output_dir, self.state) / "optimizer.pt").unlink()


class AddsBefore(Trainer):
    def _save_checkpoint(self, model, trial, metrics=None):
        if self.args.should_save:
            (own := folder(self.args.output_dir, self.state)).mkdir(exist_ok=True)
            (own / "loader.txt").write_text("c")
            Path(self.args.output_dir, "card.txt").write_text(Path(self.args.output_dir).name)
        super()._save_checkpoint(model, trial)


class SavesOnlyAPart(Trainer):
    def _save_checkpoint(self, model, trial):
        (own := folder(self._get_output_dir(trial=trial), self.state)).mkdir(parents=True, exist_ok=True)
        (own / f"projector-{self.args.process_index}.txt").write_text("d")


@way
def ranks_library_adds_files_afterwards(job):
    job.train(job.before(AddsAfterwards))


@way
def ranks_own_subclass_adds_files_afterwards(job):
    job.train(job.after(AddsAfterwards))


@way
def ranks_library_adds_files_before(job):
    job.train(job.before(AddsBefore))


@way
def own_subclass_adds_files_before(job):
    job.train(job.after(AddsBefore))


@way
def ranks_library_saves_only_a_part(job):
    job.train(job.before(SavesOnlyAPart), save_total_limit=None)


@way
def ranks_own_subclass_saves_only_a_part(job):
    job.train(job.after(SavesOnlyAPart), save_total_limit=None)


@way
def library_skips_saves(job):
    class Skips(Trainer):
        def _save_checkpoint(self, model, trial):
            if self.state.global_step != 4:
                super()._save_checkpoint(model, trial)

    job.train(job.before(Skips))


@way
def subclass_saves_the_model_itself(job):
    class Own(job.base):
        def _save(self, output_dir=None, state_dict=None):
            super()._save(output_dir, state_dict)
            Path(output_dir, "weights").symlink_to("model.safetensors")
            Path(output_dir).with_name("step.txt").write_text(str(self.state.global_step))
            (head := folder(self.args.output_dir, self.state) / "head").mkdir(parents=True)
            (head / "head.txt").write_text("e")

    job.train(Own)


@way
def subclass_chooses_the_directory(job):
    class Own(job.base):
        def _get_output_dir(self, trial):
            return os.path.join(self.args.output_dir, "stage-1")

    job.train(Own)
    if job.base is not Trainer:
        assert shoalfs.latest_checkpoint(job.run / "stage-1").endswith("-6")


# --- callbacks --------------------------------------------------------------------------------------------------------


class Slims(TrainerCallback):
    def on_save(self, args, state, control, **_):
        if args.should_save:
            (folder(args.output_dir, state) / "model.safetensors").rename(folder(args.output_dir, state) / "adapter")
            (folder(args.output_dir, state) / "config.json").write_text("{}")


@way
def ranks_callback_rewrites_the_checkpoint(job):
    job.train(callbacks=[Slims])


@way
def later_callback_rewrites_the_checkpoint(job):
    trainer = job.trainer()
    trainer.add_callback(Slims)
    trainer.train()


@way
def callback_renames_the_checkpoint(job):
    class Renames(TrainerCallback):
        def on_save(self, args, state, control, **_):
            folder(args.output_dir, state).rename(Path(args.output_dir, f"step-{state.global_step}"))

    job.train(callbacks=[Renames])


@way
def callback_stops_early(job):
    job.train(scored(job.base, 2), [transformers.EarlyStoppingCallback(2)], max_steps=12, save_total_limit=None, **BEST)


# --- arguments and calls ----------------------------------------------------------------------------------------------


@way
def ranks_best_checkpoint_of_a_moved_run(job):
    run, job.run = job.run, job.run.with_name("before")
    job.train(scored(job.base, 2), max_steps=8, save_total_limit=3, **BEST)
    PartialState().wait_for_everyone()
    if PartialState().is_main_process:
        job.run.rename(run)
    PartialState().wait_for_everyone()
    job.run = run
    job.train(scored(job.base, 2), resumes=True, max_steps=10, **BEST)
    assert job.seen[-1] == "checkpoint-2"
    PartialState().wait_for_everyone()  # all have loaded it
    for path in run.glob("checkpoint-[28]") if PartialState().is_main_process else ():
        shutil.rmtree(path)  # a plain Trainer counts the best among the last two, and both have its old path in it


@way
def epochs_with_an_evaluation_each(job):
    options = BEST | {"eval_strategy": "epoch", "save_strategy": "epoch"}
    job.train(scored(job.base, 8), max_steps=-1, num_train_epochs=2, **options)


@way
def step_that_is_saved_again_after_an_evaluation(job):
    class Asks(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_save, control.should_evaluate = state.global_step % 4 == 0, False

    options = BEST | {"eval_strategy": "epoch", "save_strategy": "epoch"}
    job.train(scored(job.base, 8), [Asks], max_steps=8, **options)


@way
def only_the_best_is_saved(job):
    job.train(scored(job.base, 4), save_strategy="best", **BEST)


@way
def ranks_only_the_model_on_each_node(job):
    job.train(save_only_model=True, save_on_each_node=True)


@way
def train_is_called_twice(job):
    trainer = job.train(save_total_limit=None)
    trainer.train()


@way
def train_is_called_twice_with_one_save_and_a_library(job):
    job.train(job.before(AddsAfterwards), max_steps=2).train()


@way
def script_saves_by_itself(job):
    trainer = job.train(max_steps=5, save_strategy="no")
    trainer._save_checkpoint(trainer.model, trial=None)
    trainer.save_model()
    (job.run / "training_args.bin").unlink()


@way
def signal_asks_for_a_checkpoint(job):
    class Preempts(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            manager = next(one.jit_manager for one in trainer.callback_handler.callbacks if hasattr(one, "jit_manager"))
            manager.is_checkpoint_requested = state.global_step == step

    for step in (2, 3):  # one that is saved already, and one that is not
        trainer = job.trainer(callbacks=[Preempts], enable_jit_checkpoint=True)
        trainer.train(resume_from_checkpoint=step > 2)


@way
def killed_plain_job_has_left_a_part(job):
    (job.run / "checkpoint-4").mkdir(parents=True)
    (job.run / "checkpoint-4/model.safetensors").write_text("half")
    job.train(save_total_limit=None)


@way
def relative_directory(job):
    job.run.mkdir(parents=True)
    os.chdir(job.run.parent)
    run, job.run = job.run, "./run/"
    job.train()
    job.run = run


@way
def directory_outside_of_a_mount(job):
    with tempfile.TemporaryDirectory() as local:
        run, job.run = job.run, Path(local)
        if job.base is Trainer:
            job.train()
        else:
            with pytest.warns(UserWarning, match="not published"):
                job.train()
        job.seen.append(contents(job.run))
    job.run = run


# --- the Hub ----------------------------------------------------------------------------------------------------------


def push(job, **options):
    """Each upload lists its directory during the next save."""
    saving, prepare = threading.Semaphore(0), huggingface_hub.HfApi._prepare_upload_folder_additions

    def prepare_late(*arguments, **more):
        if not saving.acquire(timeout=120):
            raise TimeoutError
        return prepare(*arguments, **more)

    def create_commit(_, *, operations, **__):
        for one in operations:
            with one.as_file() as file:
                file.read()
        uploads.append(sorted(one.path_in_repo for one in operations))

    class Slow(job.base):
        def _save_rng_state(self, output_dir):
            super()._save_rng_state(output_dir)
            self._finish_current_push()

        def _finish_current_push(self):
            for upload in self.push_in_progress.jobs if self.push_in_progress else ():
                saving.release()
                upload.result()

    job.seen.append(uploads := [])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
        patch.setattr(huggingface_hub.HfApi, "create_commit", create_commit)
        patch.setattr(huggingface_hub.HfApi, "create_repo", lambda *_, **__: types.SimpleNamespace(repo_id="a/model"))
        patch.setattr(huggingface_hub.HfApi, "_prepare_upload_folder_additions", prepare_late)
        patch.setattr(huggingface_hub.hf_api, "is_xet_available", lambda: False)
        job.train(Slow, push_to_hub=True, **options)
    assert sum("model.safetensors" in upload for upload in uploads) == 3


@way
def hub_gets_every_save(job):
    push(job)


@way
def hub_gets_all_checkpoints(job):
    push(job, hub_strategy="all_checkpoints")
