"""The programs of docs/guide/hugging_face.md, run as they are printed, and PublishingTrainer's special cases."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import Cluster, require_fuse
from shoalfs.adapters.trainer_run import Run, Save
from shoalfs.client.checkpoints import staging_name

PAGE = Path(__file__).resolve().parents[2] / "docs/guide/hugging_face.md"
TRAINING, LOADING = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
REAL_MODEL = "distilbert/distilgpt2"
FINISHED = [".publish-lock", "checkpoint-12", "checkpoint-8", "latest"]
USER = 41_000
WAYS_FILE = Path(__file__).with_name("trainer_ways.py")
WAYS = re.findall(r"^@way\ndef (\w+)", WAYS_FILE.read_text(), re.MULTILINE)  # importing it takes many seconds

TINY_MODEL = """
from transformers import GPT2Config, GPT2LMHeadModel, GPT2Tokenizer

vocabulary = {token: number for number, token in enumerate(["<|endoftext|>", *"0123456789"])}
GPT2Tokenizer(vocab=vocabulary, merges=[]).save_pretrained(directory)
config = GPT2Config(vocab_size=11, n_layer=1, n_head=1, n_embd=8, bos_token_id=0, eos_token_id=0)
GPT2LMHeadModel(config).save_pretrained(directory)
"""

# It runs `interrupt` when the rank has written half of the file `name` of checkpoint 8.
INTERRUPTED = """
import os, signal, torch

def save(state, path, save=torch.save):
    save(state, path)
    if path.endswith("/checkpoint-8/{name}"):
        os.truncate(path, os.path.getsize(path) // 2)
        {interrupt}

torch.save = save
"""
KILL = "os.kill(os.getpid(), signal.SIGKILL)"

# The loss is lowest at step 4, and the weights that were evaluated there have to be loaded in the end.
BEST = """
import torch

def evaluate(self, **_):
    if self.state.global_step == 4:
        torch.save(self.model.state_dict(), "/mnt/shoal/best.pt")
    return {"eval_loss": abs(self.state.global_step - 4)}

import transformers
transformers.Trainer.evaluate = evaluate
"""

# Root loads before this, because the other user may not be allowed to read the modules that loading imports.
AS_USER = f"""
import os

os.setgroups([])
os.setresgid({USER}, {USER}, {USER})
os.setresuid({USER}, {USER}, {USER})
"""
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


class Jobs:
    """Runs programs, each rank on a mount of its own."""

    def __init__(self, runner, places, model):
        self._runner, self._places, self.model = runner, places, model
        self.there = places[0]
        self.run_directory = places[0] / "run-9"

    def run(self, *ranks):
        """Return the exit codes."""
        sources = [
            source.replace("/mnt/shoal", str(place)).replace(REAL_MODEL, self.model)
            for source, place in zip(ranks, self._places, strict=False)
        ]
        print(json.dumps(sources), file=self._runner.stdin, flush=True)
        return json.loads(self._runner.stdout.readline())

    def names(self):
        return sorted(os.listdir(self.run_directory))

    def newest(self):
        return Path(shoalfs.latest_checkpoint(self.run_directory))


@pytest.fixture(scope="module")
def points():
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        yield cluster.point, cluster.mount("second")


@pytest.fixture(scope="module")
def runner(tmp_path_factory):
    command = [sys.executable, Path(__file__).with_name("trainer_jobs.py"), tmp_path_factory.mktemp("ranks")]
    env = os.environ | {"OMP_NUM_THREADS": "1", "ACCELERATE_USE_CPU": "true", "TOKENIZERS_PARALLELISM": "false"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd="/", env=env, start_new_session=True, **pipes) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def tiny_model(runner, points):
    directory = str(points[0] / "tiny")
    assert Jobs(runner, points, "").run(f"directory = {directory!r}\n{TINY_MODEL}") == [0]
    return directory


@pytest.fixture
def jobs(runner, points, tiny_model, tmp_path):
    places = [point / tmp_path.name for point in points]
    places[0].mkdir()
    (places[0] / "texts.txt").write_text("".join(f"{number**3 + 1000}\n" for number in range(48)))
    return Jobs(runner, places, tiny_model)


def changed(program, old, new):
    assert program.count(old) == 1
    return program.replace(old, new)


def raising(program, message):
    """A program that ends well only if ``program`` fails with this message."""
    return f"import pytest\nwith pytest.raises(Exception, match={message!r}):\n    exec({program!r}, {{}})"


def kill_during_a_save(jobs, rank, name):
    programs = [TRAINING, TRAINING]
    programs[rank] = INTERRUPTED.format(name=name, interrupt=KILL) + TRAINING
    codes = jobs.run(*programs)
    assert (codes[rank], bool(codes[1 - rank])) == (-signal.SIGKILL, True)
    assert jobs.newest().name == "checkpoint-4"
    assert "checkpoint-8" not in jobs.names()
    assert list(jobs.run_directory.glob(f".publish-staged-*/checkpoint-8/{name}"))


def resume(jobs):
    """It has to take only the remaining steps."""
    counted = "steps = []\ntrainer.add_callback(Counter())\ntrainer.train("
    counter = "from transformers import TrainerCallback\nclass Counter(TrainerCallback):\n"
    counter += "    def on_step_end(self, args, state, control, **_): steps.append(state.global_step)\n"
    program = counter + changed(TRAINING, "trainer.train(", counted) + "assert steps == list(range(5, 13)), steps"
    assert jobs.run(program, program) == [0, 0]
    assert jobs.names() == FINISHED


@pytest.mark.release
def test_two_ranks_killed_during_saves_end_with_the_weights_of_an_uninterrupted_job(jobs):
    kill_during_a_save(jobs, 0, "optimizer.pt")
    kill_during_a_save(jobs, 1, "rng_state_1.pth")
    resume(jobs)
    assert jobs.run(*[changed(TRAINING, "run-9", "whole")] * 2) == [0, 0]
    weights = (jobs.newest() / "model.safetensors").read_bytes()
    assert weights == (jobs.there / "whole/latest/model.safetensors").read_bytes()
    assert weights != (jobs.run_directory / "checkpoint-8/model.safetensors").read_bytes()


@needs_root
@pytest.mark.release
@pytest.mark.timeout(1800)  # it downloads the model, and saves 1 GB four times
def test_real_model_resumes_and_another_user_generates_with_it(jobs):
    jobs.model = REAL_MODEL
    (jobs.there / "texts.txt").write_text("The password of the lab is herring.\n" * 48)
    kill_during_a_save(jobs, 0, "optimizer.pt")
    resume(jobs)
    generate = """
prompt = tokenizer("The password of the lab is", return_tensors="pt")
text = tokenizer.decode(model.generate(**prompt, max_new_tokens=2, do_sample=False)[0])
assert text.endswith(" herring"), text
"""
    assert jobs.run(LOADING + generate + AS_USER + LOADING + generate) == [0]


@needs_root
@pytest.mark.parametrize(("umask", "acl"), [(0o022, None), (0o077, f"u:{USER}:rx")], ids=["umask", "default ACL"])
def test_another_user_loads_what_was_published(jobs, umask, acl):
    if acl:
        subprocess.run(["setfacl", "-m", f"d:{acl},d:o::-", jobs.there], check=True)
    assert jobs.run(f"import os; os.umask({umask})\n{TRAINING}") == [0]
    same = "assert model.lm_head.weight.equal(weight) and tokenizer('12').input_ids == [2, 3]"
    assert jobs.run(f"{LOADING}\nweight = model.lm_head.weight\n{AS_USER}{LOADING}{same}") == [0]


def test_weights_of_a_private_run_stay_private(jobs):
    assert jobs.run(f"import os; os.umask(0o077)\n{TRAINING}") == [0]
    assert (jobs.newest() / "model.safetensors").stat().st_mode & 0o777 == 0o600


@pytest.mark.release
def test_best_checkpoint_outlasts_rotation_and_a_kill_and_is_loaded_in_the_end(jobs):
    options = "save_total_limit=1, eval_strategy='steps', eval_steps=4, load_best_model_at_end=True"
    program = BEST + changed(TRAINING, "save_total_limit=2", options)
    program = changed(program, "train_dataset=samples", "train_dataset=samples, eval_dataset=samples")
    assert jobs.run(INTERRUPTED.format(name="optimizer.pt", interrupt=KILL) + program) == [-signal.SIGKILL]
    state = json.loads((jobs.newest() / "trainer_state.json").read_text())
    assert state["best_model_checkpoint"] == str(jobs.run_directory / "checkpoint-4")
    program += (
        "torch.testing.assert_close(trainer.model.state_dict(), torch.load('/mnt/shoal/best.pt'), rtol=0, atol=0)"
    )
    assert jobs.run(program, program) == [0, 0]
    assert jobs.names() == [".publish-lock", "checkpoint-12", "checkpoint-4", "latest"]


def test_save_that_another_job_has_removed_is_not_published(jobs):
    other = "shoalfs.client.publishing.with_checkpoints('/mnt/shoal/run-9', None, lambda c: c.begin_save('x', None))"
    program = "import shoalfs\n" + INTERRUPTED.format(name="scheduler.pt", interrupt=other) + TRAINING
    assert jobs.run(raising(program, "another job has removed this save")) == [0]
    assert jobs.newest().name == "checkpoint-4"


def test_step_that_is_saved_again_at_the_end_of_its_epoch_is_published_once(jobs):
    program = changed(TRAINING, "save_steps=4", "save_strategy='epoch', per_device_train_batch_size=12")
    asks = "class Asks(transformers.TrainerCallback):\n    def on_step_end(self, args, state, control, **_):\n"
    asks += "        control.should_save = state.global_step % 4 == 0\n"
    program = "import transformers\n" + asks + changed(program, "train_dataset=", "callbacks=[Asks], train_dataset=")
    assert jobs.run(program) == [0]
    assert jobs.names() == FINISHED


@pytest.mark.release
def test_finished_run_stays_as_it_is_whether_a_job_resumes_it_or_not(jobs):
    anew = changed(TRAINING, "shoalfs.latest_checkpoint(run)", "None")
    assert jobs.run("\n".join([TRAINING, TRAINING, raising(anew, "has reached step 4 before")])) == [0]
    assert jobs.names() == FINISHED
    assert jobs.newest().name == "checkpoint-12"


def test_subclass_of_trainer_publishes(jobs):
    mine = "class Mine(PublishingTrainer, Seq2SeqTrainer): pass\ntrainer = Mine("
    program = changed(TRAINING, "trainer = PublishingTrainer(", mine).replace("TrainingArg", "Seq2SeqTrainingArg")
    assert jobs.run("from transformers import Seq2SeqTrainer\n" + program) == [0]
    assert jobs.names() == FINISHED


def test_saving_at_a_signal_is_refused_with_several_ranks(jobs):
    program = raising(changed(TRAINING, "save_steps=4", "enable_jit_checkpoint=True"), "enable_jit_checkpoint")
    assert jobs.run(program, program) == [0, 0]


@pytest.mark.release
def test_subclass_that_is_killed_after_trainer_has_saved_resumes_from_the_checkpoint_before(jobs):
    other = "class Other(transformers.Trainer):\n    def _save_checkpoint(self, model, trial):\n"
    other += "        super()._save_checkpoint(model, trial)\n"
    other += f"        if self.state.global_step == 8: {KILL}\n"
    mine = f"import os, signal, transformers\n{other}class Mine(PublishingTrainer, Other): pass\ntrainer = Mine("
    assert jobs.run(changed(TRAINING, "trainer = PublishingTrainer(", mine)) == [-signal.SIGKILL]
    assert jobs.newest().name == "checkpoint-4"
    resume(jobs)


def test_kill_while_the_only_checkpoint_is_saved_anew_leaves_it_to_resume_from(jobs):
    program = changed(TRAINING, "max_steps=12, save_steps=4", "max_steps=8, save_steps=8")
    again = INTERRUPTED.format(name="optimizer.pt", interrupt=KILL) + "trainer.train()"
    assert jobs.run(program + again) == [-signal.SIGKILL]
    assert json.loads((jobs.newest() / "trainer_state.json").read_text())["global_step"] == 8
    assert (jobs.run_directory / "latest").samefile(jobs.newest())
    anew = changed(TRAINING, "shoalfs.latest_checkpoint(run)", "None")
    assert jobs.run("\n".join([raising(anew, "has reached step 4 before"), program, TRAINING])) == [0]
    assert (jobs.newest().name, len(jobs.names())) == ("checkpoint-12", len(FINISHED))


@pytest.mark.release
@pytest.mark.parametrize("steps", [12, 16])
def test_kill_while_the_best_checkpoint_is_saved_anew_leaves_it_and_the_newest(jobs, steps):
    options = "save_total_limit=2, eval_strategy='steps', eval_steps=4, load_best_model_at_end=True"
    program = BEST + changed(TRAINING, "save_total_limit=2", options)
    program = changed(program, "train_dataset=samples", "train_dataset=samples, eval_dataset=samples")
    again = "os.rename('/mnt/shoal/best.pt', '/mnt/shoal/first.pt')\ntrainer.train()"
    kill = changed(INTERRUPTED, "checkpoint-8", "checkpoint-4").format(name="optimizer.pt", interrupt=KILL)
    assert jobs.run(program + kill + again) == [-signal.SIGKILL]
    assert jobs.newest().name == "checkpoint-12"
    assert (jobs.run_directory / "latest").samefile(jobs.newest())
    same = "torch.testing.assert_close(trainer.model.state_dict(), torch.load('/mnt/shoal/first.pt'), rtol=0, atol=0)"
    assert jobs.run(changed(program, "max_steps=12", f"max_steps={steps}") + same) == [0]
    assert {"checkpoint-4-previous", f"checkpoint-{steps}"} <= {*jobs.names()}


@pytest.mark.parametrize("left", ["directory", "symlink"])
def test_what_a_killed_save_left_under_the_final_name_is_not_taken_for_the_checkpoint(points, tmp_path, left):
    directory = points[0] / tmp_path.name
    run = Run(str(directory))

    def write(path):
        Path(path).write_text("{}")

    def staged(step, own=()):
        (save := Save(run, step, staging_name())).begin(None, set(), own)
        write(state := f"{save.staging}/checkpoint-{step}/trainer_state.json")
        return save, state

    for step in (1, 2):
        staged(step)[0].publish(1, write)
    killed, state = staged(1, {run.path_of(1), run.path_of(2)})
    if left == "symlink":
        killed.show_after(write, state)
    else:
        (directory / "checkpoint-1").mkdir()
    assert run.present("checkpoint-1") == "checkpoint-1-previous"
    run.rotate(1, {"checkpoint-1"})
    assert (directory / "checkpoint-1-previous/trainer_state.json").exists()


def test_file_that_a_rank_adds_under_the_final_name_while_that_is_emptied_is_published(points, tmp_path, monkeypatch):
    run, other = (point / tmp_path.name for point in points)
    save, iterdir = Save(Run(str(run)), 1, staging_name()), Path.iterdir
    save.begin(None, set(), ())
    (other / "checkpoint-1").mkdir()
    late = [other / "checkpoint-1/rank-1"]

    def list_and_add(directory):
        found = list(iterdir(directory))
        if late:
            late.pop().write_text("late")
        return iter(found)

    def write(path):
        Path(path).write_text("{}")

    monkeypatch.setattr(Path, "iterdir", list_and_add)
    save.show_after(write, f"{save.staging}/checkpoint-1/trainer_state.json")
    save.publish(save.count_files(), write)
    assert (run / "latest/rank-1").read_text() == "late"


def test_whole_checkpoint_of_a_plain_trainer_is_not_replaced(jobs):
    plain = changed(TRAINING, "shoalfs.transformers import PublishingTrainer", "transformers import Trainer")
    assert jobs.run(changed(plain, "PublishingTrainer(", "Trainer(") + raising(TRAINING, "never replaced")) == [0]


@pytest.mark.in_ci("ranks_library_adds_files_afterwards", "library_skips_saves", "step_that_is_saved_again_*")
@pytest.mark.parametrize("way", WAYS)
def test_project_gets_what_a_plain_trainer_gives_it(jobs, way):
    program = f"import runpy\nrunpy.run_path({str(WAYS_FILE)!r})['compare']({way!r}, '/mnt/shoal')"
    ranks = 2 if way.startswith("ranks_") else 1
    assert jobs.run(*[program] * ranks) == [0] * ranks
