"""PublishingTrainer: a Trainer of Hugging Face that stages each checkpoint, and publishes it.

A callback cannot do this: it learns of a save only afterwards, when the Trainer has written under the final name, and
recorded that path as its best model. So the class overrides two private methods.
"""

import errno
import os
import re
import shutil
from pathlib import Path
from typing import Any, Final

from shoalfs.client.adapters.clients import missing
from shoalfs.client.checkpoints import staging_name
from shoalfs.client.publishing import latest_checkpoint, publish_own, with_checkpoints

try:
    from accelerate.utils import broadcast_object_list, gather_object
    from transformers import Trainer, TrainerCallback
except ImportError as error:
    raise missing("transformers", "'transformers[torch]'") from error

_STATE: Final = "trainer_state.json"

if not all(hasattr(Trainer, name) for name in ("_get_output_dir", "_save_checkpoint")):
    raise ImportError("this release of transformers saves in another way: pip install 'transformers>=5.27,<6'")


class _SavedStep(TrainerCallback):
    """The step that the job has resumed from, or saved last."""

    step = 0

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.step = state.global_step

    on_save = on_train_begin


class PublishingTrainer(Trainer):
    """A Trainer whose checkpoints get their names only when all ranks have written them.

    It takes the arguments of Trainer. ``output_dir`` is in a mount. It keeps the last ``save_total_limit`` checkpoints,
    and the best one. Each save removes what others have staged in its directory: if two overlap, the earlier fails.

    >>> from transformers import GPT2Config, GPT2LMHeadModel, PrinterCallback, TrainingArguments
    >>> from shoalfs.transformers import PublishingTrainer
    >>> model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_head=1, n_embd=4))
    >>> args = TrainingArguments("/mnt/shoal/run", max_steps=2, use_cpu=True, disable_tqdm=True)
    >>> trainer = PublishingTrainer(model, args, train_dataset=[{"input_ids": [1, 2], "labels": [1, 2]}])
    >>> trainer.remove_callback(PrinterCallback)
    >>> _ = trainer.train(resume_from_checkpoint=shoalfs.latest_checkpoint("/mnt/shoal/run"))
    >>> shoalfs.latest_checkpoint("/mnt/shoal/run")
    '/mnt/shoal/run/checkpoint-2'
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        _check_arguments(self.args)
        self._staging, self._saved = staging_name(), _SavedStep()
        self.add_callback(self._saved)

    def _get_output_dir(self, trial: Any) -> str:
        """Where Trainer saves and removes checkpoints. It never sees the published ones, which it would remove in
        place."""
        return os.path.join(super()._get_output_dir(trial), self._staging)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        run, name = super()._get_output_dir(trial), f"checkpoint-{self.state.global_step}"
        final, is_first = os.path.join(run, name), self.is_world_process_zero()
        if self.state.global_step == self._saved.step and os.path.isdir(final):  # the end of an epoch asks again
            self._record_best(run)
            return
        (self._staging,) = broadcast_object_list([staging_name()])
        staged = Path(run, self._staging, name)
        if is_first:
            _check_later(run, self.state.global_step)
            with_checkpoints(run, None, lambda all_: all_.begin_save(name, self._keep(), spared=self._best_name()))
            staged.mkdir(parents=True)
            own = staged.stat()
        self.accelerator.wait_for_everyone()
        self._record_best(run)
        super()._save_checkpoint(model, trial)
        self._record_best(run)  # Trainer has recorded the staged path if this one is the best
        self.accelerator.wait_for_everyone()
        # Each rank counts, because its machine may die with small files that only its own mount knows.
        count = max(gather_object([sum(len(files) for _, _, files in os.walk(staged))]))
        if is_first:
            if not os.path.samestat(own, staged.stat()):  # Trainer creates a missing directory again
                raise OSError(errno.EBUSY, "another job has removed this save: stop one of them", final)
            self.state.save_to_json(staged / _STATE)
            for weights in staged.rglob("*.safetensors"):  # their mode is 600, whatever the umask or default ACL
                shutil.copymode(staged / _STATE, weights)
            publish_own(staged, final, own, expect_files=count)
            shutil.rmtree(staged.parent, ignore_errors=True)  # or the next save does
            with_checkpoints(run, None, lambda all_: all_.rotate(self._keep(), spared=self._best_name()))
        self.accelerator.wait_for_everyone()

    def _keep(self) -> int | None:
        return max(self.args.save_total_limit or 0, 0) or None

    def _best_name(self) -> str:
        return os.path.basename(self.state.best_model_checkpoint or "")

    def _record_best(self, run: str) -> None:
        """Set the path from which ``load_best_model_at_end`` loads. The best step need not have been saved."""
        path = os.path.join(run, f"checkpoint-{self.state.best_global_step}")
        if self.state.best_global_step == self.state.global_step or os.path.isdir(path):
            self.state.best_model_checkpoint = path


def _check_later(run: str, step: int) -> None:
    """Raise OSError if the run has got further. Rotation would remove those checkpoints in favour of earlier steps."""
    newest = latest_checkpoint(run) or ""
    if (found := re.search(r"/checkpoint-([0-9]+)$", newest)) and int(found[1]) >= step:
        text = f"the run has reached step {step} before: resume from this checkpoint, or choose another output_dir"
        raise OSError(errno.EEXIST, text, newest)


def _check_arguments(args: Any) -> None:
    """Raise ValueError for the options that use a checkpoint's directory while it is staged or renamed."""
    if args.enable_jit_checkpoint:
        raise ValueError("enable_jit_checkpoint saves without waiting for all ranks: leave it out, and save more often")
    if args.save_on_each_node:
        raise ValueError("with save_on_each_node all machines would write the same files of the mount: leave it out")
    if args.push_to_hub and args.hub_strategy in ("checkpoint", "all_checkpoints"):
        raise ValueError("this hub_strategy uploads a checkpoint while it is renamed: choose every_save or end")
