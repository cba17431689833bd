"""PublishingTrainer: a Trainer of Hugging Face that stages each checkpoint, and publishes it.

A callback cannot do this: it learns of a save only afterwards, when the Trainer has written under the final name, and
recorded that path as its best model. So the class overrides private methods. This module has what concerns Trainer and
its ranks; `trainer_run.py` has what the first rank does in the run's directory.

Subclasses and callbacks expect a checkpoint where a plain Trainer has it, and add, rewrite and remove files there.
Whatever they leave belongs to the checkpoint.
"""

import os
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final

from shoalfs.adapters.clients import missing
from shoalfs.adapters.trainer_run import Run, Save, name_of
from shoalfs.client.checkpoints import staging_name
from shoalfs.client.publishing import can_publish

try:
    from accelerate import PartialState
    from accelerate.utils import broadcast_object_list, gather_object
    from huggingface_hub.utils import DEFAULT_IGNORE_PATTERNS
    from transformers import Trainer, TrainerCallback
except ImportError as error:
    raise missing("transformers", "'transformers[torch]'") from error

_USED: Final = ("_get_output_dir", "_save_checkpoint", "_push_from_checkpoint", "_finalize_training")
_NOT_FOR_THE_HUB: Final = (".publish-*", "*/.publish-*")

if not all(hasattr(Trainer, name) for name in _USED):
    raise ImportError("this release of transformers saves in another way: pip install 'transformers>=5.27,<6'")


class _Saves(TrainerCallback):
    """What a trainer has saved. ``step``: where it has resumed, or saved last. ``own``: the paths that it has
    published, with the latest as ``last``."""

    def __init__(self) -> None:
        self._is_settled = True
        self.step = 0
        self.own: set[str] = set()
        self.last = ""

    def published(self, run: Run, args: Any, state: Any) -> None:
        self.last, self._is_settled = run.path_of(state.global_step), False
        self.own.add(self.last)
        run.rotate(_keep(args), _best_names(state))

    def settle(self) -> None:
        """Accept what the job has changed in its last checkpoint."""
        if self.last and os.path.isdir(self.last):
            Run(os.path.dirname(self.last)).amend(os.path.basename(self.last))

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.step = state.global_step

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.step != state.global_step:  # a subclass has saved without calling PublishingTrainer
            self.step, run = state.global_step, Run(args.output_dir)
            PartialState().wait_for_everyone()
            if state.is_world_process_zero and can_publish(run.path) and os.path.isdir(run.path_of(self.step)):
                run.amend(name_of(self.step))
                self.published(run, args, state)
        self.settle()

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Callbacks that were added later, and other ranks, have had their turn by now."""
        if not self._is_settled:
            self._is_settled = True
            self.settle()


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
        if self.args.enable_jit_checkpoint and self.args.world_size > 1:
            raise ValueError("enable_jit_checkpoint does not wait for all ranks: leave it out, and save more often")
        # Trainer uploads all of output_dir from a thread, also during a later save, and takes no further patterns.
        DEFAULT_IGNORE_PATTERNS.extend(one for one in _NOT_FOR_THE_HUB if one not in DEFAULT_IGNORE_PATTERNS)
        self._saves = _Saves()
        self.add_callback(self._saves)

    def _save_checkpoint(self, model: Any, trial: Any = None, *args: Any, **options: Any) -> Any:
        save, step = partial(super()._save_checkpoint, model, trial, *args, **options), self.state.global_step
        run = Run(self._get_output_dir(trial))
        final, is_first = run.path_of(step), self.is_world_process_zero()
        is_again = step == self._saves.step and step > 0 and os.path.isdir(final)
        is_mounted, is_again, staging = broadcast_object_list([can_publish(run.path), is_again, staging_name()])
        if not is_mounted:
            warnings.warn(f"{run.path} is not in a mount of shoalfs: checkpoints are not published", stacklevel=1)
            return save()
        if is_first:
            run.remove_markers(step)
            self._saves.settle()
        if is_again:  # as the end of an epoch asks, with the same weights and perhaps a new evaluation
            self._record_best(run)
            if final in self._saves.own:
                run.replace_state(step, self.state.save_to_json)
            return None
        result = self._stage_and_publish(run, Save(run, step, staging), save)
        self._saves.step = step
        if is_first and os.path.isdir(final):
            self._saves.published(run, self.args, self.state)
        self.accelerator.wait_for_everyone()
        return result

    def _stage_and_publish(self, run: Run, staged: Save, save: Callable[[], Any]) -> Any:
        is_first, pushes = self.is_world_process_zero(), list[str]()
        if is_first:
            staged.begin(_keep(self.args), _best_names(self.state), self._saves.own)
        self.accelerator.wait_for_everyone()
        self._record_best(run)
        with ExitStack() as stack:
            stack.enter_context(_replaced(self, "_get_output_dir", lambda *_, **__: staged.staging))
            stack.enter_context(_replaced(self, "_push_from_checkpoint", pushes.append))
            stack.enter_context(_replaced(self.args, "save_on_each_node", False))  # all nodes have this directory
            if is_first and getattr(super()._save_checkpoint, "__func__", None) is not Trainer._save_checkpoint:
                show = partial(staged.show_after, self.state.save_to_json)
                stack.enter_context(_replaced(self.state, "save_to_json", show))
            result = save()
        self._record_best(run)  # Trainer has recorded the staged path if this one is the best
        self.accelerator.wait_for_everyone()
        # Each rank counts, because its machine may die with small files that only its own mount knows.
        count = max(gather_object([staged.count_files()]))
        if is_first:
            staged.publish(count, self.state.save_to_json)
        if pushes:
            self._push_from_checkpoint(staged.final)
        return result

    def _finalize_training(self, *args: Any, **options: Any) -> Any:
        """With a best checkpoint and a limit of 1, Trainer would remove the last one in place."""
        run, best = Run(self.args.output_dir), name_of(self.state.best_global_step)
        if run.present(best) != best:  # no save may have followed the one that was killed
            self.state.best_model_checkpoint = os.path.join(run.path, run.present(best))
        with ExitStack() as stack:
            if _keep(self.args) == 1 and can_publish(self.args.output_dir):
                nowhere = os.path.join(self.args.output_dir, staging_name())
                stack.enter_context(_replaced(self, "_get_output_dir", lambda *_, **__: nowhere))
            result = super()._finalize_training(*args, **options)
        self._saves.settle()
        return result

    def _record_best(self, run: Run) -> None:
        """Set the path from which ``load_best_model_at_end`` loads."""
        if (step := self.state.best_global_step) == self.state.global_step:
            self.state.best_model_checkpoint = run.path_of(step)
        elif os.path.isdir(path := os.path.join(run.path, run.present(name_of(step)))):
            self.state.best_model_checkpoint = path


def _keep(args: Any) -> int | None:
    return max(args.save_total_limit or 0, 0) or None


def _best_names(state: Any) -> set[str]:
    """Trainer forgets the path of a run that was moved, and the best step need not have been saved."""
    return {os.path.basename(state.best_model_checkpoint or ""), name_of(state.best_global_step)}


@contextmanager
def _replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """Give the instance this attribute meanwhile, so that it also holds where a subclass has overridden a method."""
    own = vars(owner)
    before = {name: own[name]} if name in own else {}
    own[name] = value
    try:
        yield
    finally:
        del own[name]
        own.update(before)
