"""The directory of a run of Hugging Face's Trainer, as its first rank changes it (`trainer.py`). Raises OSError."""

import errno
import json
import os
import re
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from shoalfs.client.checkpoints import Checkpoints, is_staging, staging_name
from shoalfs.client.publishing import publish_own, with_checkpoints

_STATE: Final = "trainer_state.json"
_NEW_STATE: Final = ".publish-new-state"
_JIT_MARKER: Final = "checkpoint-is-incomplete.txt"
_PREVIOUS: Final = "-previous"
_LISTINGS_MAX: Final = 100

WriteState = Callable[[str], None]


def name_of(step: int | None) -> str:
    return f"checkpoint-{step}"


class Run:
    """The checkpoints in ``path``, by their steps."""

    def __init__(self, path: str) -> None:
        self.path = os.fspath(path)

    def path_of(self, step: int | None) -> str:
        return os.path.join(self.path, name_of(step))

    def present(self, name: str) -> str:
        """The name that this checkpoint has now: another one while its step is saved anew, or if that was killed."""
        if not os.path.isdir(os.path.join(self.path, name + _PREVIOUS)):
            return name
        # A killed save may have left a directory or a symlink under its own name.
        return name if name in with_checkpoints(self.path, None, Checkpoints.names) else name + _PREVIOUS

    def amend(self, name: str, changing: Collection[str] = ()) -> None:
        with_checkpoints(self.path, None, lambda all_: all_.amend(name, changing=changing))

    def rotate(self, keep: int | None, spared: Collection[str]) -> None:
        names = set(map(self.present, spared))
        with_checkpoints(self.path, None, lambda all_: all_.rotate(keep, spared=names))

    def remove(self, name: str) -> None:
        """Remove this checkpoint, if the run has it."""
        if name in with_checkpoints(self.path, None, Checkpoints.names):
            with_checkpoints(self.path, None, lambda all_: all_.remove(name))

    def remove_markers(self, step: int) -> None:
        """Remove the symlinks of killed saves, and what enable_jit_checkpoint has put under the final name."""
        for link in Path(self.path).glob("checkpoint-*"):
            if link.is_symlink() and is_staging(os.readlink(link)):
                link.unlink()
        with suppress(OSError):
            os.unlink(os.path.join(self.path_of(step), _JIT_MARKER))
            os.rmdir(self.path_of(step))

    def replace_state(self, step: int, write: WriteState) -> None:
        """Give a published checkpoint a later state. It is complete at every moment."""
        state, new = (Path(self.path_of(step), name) for name in (_STATE, _NEW_STATE))
        if state.exists():
            self.amend(name_of(step), (_STATE, _NEW_STATE))
            write(str(new))
            with new.open() as file:
                os.fsync(file)
            new.replace(state)


class Save:
    """One save. Trainer takes ``staging`` for its output directory."""

    def __init__(self, run: Run, step: int, staging: str) -> None:
        self._run, self._step = run, step
        self.staging, self.final = os.path.join(run.path, staging), run.path_of(step)
        self._staged = Path(self.staging, name_of(step))
        self._status: os.stat_result | None = None

    def begin(self, keep: int | None, best: set[str], own: Collection[str]) -> None:
        """``own``: the checkpoints that this trainer has published. It may go back behind those, as after a second call
        of ``train``, but not behind another's: rotation would remove them in favour of earlier steps."""
        run, name = self._run.path, name_of(self._step)
        names = with_checkpoints(run, None, Checkpoints.names)
        if names:
            newest = os.path.join(run, names[-1])
            step = re.fullmatch(r"checkpoint-([0-9]+)", names[-1].removesuffix(_PREVIOUS))
            may_go_back = newest.removesuffix(_PREVIOUS) in own or names[-1] == name + _PREVIOUS
            if step and int(step[1]) >= self._step and not may_go_back:
                remedy = "resume from this checkpoint, or choose another output_dir"
                raise OSError(errno.EEXIST, f"the run has reached step {self._step} before: {remedy}", newest)
            best = best | {_best_of(newest)}  # a job that is killed now resumes from that
        if name in names and self.final in own:
            self._keep_previous()
            self._run.remove(name)
        spared = {self._run.present(one) for one in (name, *best)}
        is_whole = name in names or os.path.exists(os.path.join(self.final, _STATE))
        with_checkpoints(run, None, lambda all_: all_.begin_save(name, keep, spared=spared, may_exist=not is_whole))
        self._staged.mkdir(parents=True)
        self._status = self._staged.stat()

    def _keep_previous(self) -> None:
        """Publish the checkpoint of this step under a second name, which stays until this save is published. It cannot
        keep its own, because subclasses write there."""
        run, name, links = self._run.path, name_of(self._step), staging_name()
        self._run.remove(name + _PREVIOUS)
        shutil.copytree(self.final, os.path.join(run, links), symlinks=True, copy_function=os.link)
        with_checkpoints(run, None, lambda all_: all_.publish_copy(links, name + _PREVIOUS, of=name))

    def show_after(self, write: WriteState, path: str) -> None:
        """Write the state. That is Trainer's last file, after which a subclass may go on under the final name: so a
        symlink leads from there to the staged directory."""
        write(path)
        if Path(path).parent == self._staged:
            if os.path.isdir(self.final) and not os.path.islink(self.final):
                self._take_strays()
            with suppress(FileExistsError):  # another rank has just made the directory
                os.symlink(self._staged.relative_to(self._run.path), self.final)

    def count_files(self) -> int:
        return sum(path.is_file(follow_symlinks=False) for path in self._staged.rglob("*"))

    def publish(self, count: int, write: WriteState) -> None:
        """Publish the checkpoint, unless it is empty. ``count``: the files that the ranks have seen in it."""
        staged = self._staged
        assert self._status is not None
        if not (staged.exists() and os.path.samestat(self._status, staged.stat())):  # Trainer creates it again
            raise OSError(errno.EBUSY, "another job has removed this save: stop one of them", self.final)
        before = self.count_files()
        if os.path.islink(self.final):
            os.unlink(self.final)
        elif os.path.isdir(self.final):
            self._take_strays()
        if (staged / _STATE).exists():
            write(str(staged / _STATE))
        if count := count + self.count_files() - before:
            self._share_weights()
            publish_own(staged, self.final, self._status, expect_files=count)
            self._run.remove(name_of(self._step) + _PREVIOUS)
        else:
            shutil.rmtree(staged)
        _move(Path(self.staging), Path(self._run.path), replaces=True)  # what a subclass has saved beside it

    def _take_strays(self) -> None:
        """Take over what the job has written under the final name, or a killed plain Trainer has left there."""
        if name_of(self._step) in with_checkpoints(self._run.path, None, Checkpoints.names):
            raise OSError(errno.EEXIST, "another job has published this step: stop one of them", self.final)
        _move(Path(self.final), self._staged, replaces=False)

    def _share_weights(self) -> None:
        """safetensors gives its files the mode 600, whatever the umask or default ACL."""
        (usual := self._staged / _NEW_STATE).touch()
        for weights in self._staged.rglob("*.safetensors"):
            if not weights.is_symlink():
                shutil.copymode(usual, weights)
        usual.unlink()


def _best_of(checkpoint: str) -> str:
    """The name of the best checkpoint, as this one records it; empty if it has none."""
    with suppress(FileNotFoundError, ValueError):
        state = json.loads(Path(checkpoint, _STATE).read_bytes())
        return os.path.basename(state.get("best_model_checkpoint") or "")
    return ""


def _move(source: Path, target: Path, *, replaces: bool) -> None:
    """Move what is in ``source`` into ``target``, and remove it. ``replaces``: which file stays if both have a name.
    Other ranks may still add and rename files in ``source``."""
    for _ in range(_LISTINGS_MAX):
        for old in list(source.iterdir()):
            new, is_dir = target / old.name, old.is_dir(follow_symlinks=False)
            with suppress(FileNotFoundError):
                if is_dir and new.is_dir(follow_symlinks=False):
                    _move(old, new, replaces=replaces)
                elif replaces or not new.exists(follow_symlinks=False):
                    old.replace(new)
                else:
                    (shutil.rmtree if is_dir else os.unlink)(old)
        try:
            source.rmdir()
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
        else:
            return
    raise OSError(errno.ENOTEMPTY, "files keep appearing here during the save: stop what writes them", str(source))
