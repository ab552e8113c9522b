"""Tests of repeating a command after one of its inputs has changed.

The expected results are those of the same command in a new run folder.
"""

import json
import os
import re
import shutil
import sys
from pathlib import Path

import pytest
from chat_models import TEMPLATES
from safetensors.torch import load_file, save_file
from training_programs import SHA256, VOCAB_SIZE, write_tokens
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.cli import app
from tokenmill.executors.references.model_digests import ModelDigests
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.shards import ShardWriter

pytestmark = pytest.mark.not_quick

CODE = """
from dataclasses import dataclass
import torch
from tokenmill.models.layers.protocol import FeedForward

SIGN = +1

def judge(document):
    return ("cat" in document.text) == (SIGN > 0)

def score(completions, **columns):
    return [SIGN * (sum(text.encode()) % 7) for text in completions]

class Module(torch.nn.Linear):
    def forward(self, x):
        return SIGN * super().forward(x)

@dataclass(frozen=True, kw_only=True)
class Layer(FeedForward):
    def build(self, config, layer, layout):
        return Module(config.hidden_size, config.hidden_size)
"""
FILTER = """
name: filter
inputs: {rows: rows}
jobs:
  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: rows}
    config: {blocks: [{kind: lambda, function: edited_code.judge}]}
"""
TRAIN = """
name: train
inputs: {tokens: a.tokens}
jobs:
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens}
    layout: gang
    config:
      {preset: test, seq_len: 16, num_steps: 2, schedule: {warmup_steps: 1},
       model_changes: {feed_forward: {kind: edited_code.Layer}}}
"""
BATCH = "run batch --data rows --max-new-tokens 6 --temperature 0 --model"
GRPO = (
    "run grpo --model model --data prompts.jsonl --reward edited_code.score --num-generations 2 --steps 1 "
    "--batch-size 4 --max-new-tokens 3 --lr 0.01 --validation-share 0.5"
)
INPUTS = {
    "rows": ("rows/a.csv", "run filter.yaml", "filter.documents"),
    "model": ("model/model.safetensors", f"{BATCH} model", "answer.documents"),
    "scored": ("model/model.safetensors", "evaluate model --tasks items.jsonl", ""),
    "adapter": ("adapter/adapter_model.safetensors", f"{BATCH} adapter", "answer.documents"),
    "base": ("model/model.safetensors", f"{BATCH} adapter", "answer.documents"),
    "tokenizer": ("words/chat_template.jinja", f"{BATCH} step --tokenizer words", "answer.documents"),
    "reward": ("code/edited_code.py", GRPO, "policy.checkpoint"),
    "block": ("code/edited_code.py", "run filter.yaml", "filter.documents"),
}
"""The file that changes, the command that reads it, and its result."""


def invoke(command, code=0):
    sys.modules.pop("edited_code", None)  # as in a new process
    done = CliRunner().invoke(app, command.split())
    assert done.exit_code == code, done.output
    return " ".join(done.output.split())


def start(command, run="run", code=0):
    return invoke(f"{command} --run-dir {run} --executor local", code)


def read_result(result, run="run"):
    if not result:
        [folder] = [each for each in folders_of(run).values() if each.job.kind.role == "evaluation"]
        return [each["sha256"] for each in folder.manifest()["outputs"] if each["name"].startswith("details")]
    job, port = result.split(".")
    outputs = folders_of(run)[job].manifest()["outputs"]
    return [each["sha256"] for each in outputs if re.fullmatch(rf"{port}/.*(?<!\.json)", each["name"])]


def list_attempts():
    return sorted(Path("run/jobs").rglob("*.log"))


def edit(name):
    """Give a file other content, with the same size and the same time of modification."""
    path = Path(name)
    status = path.stat()
    if path.suffix == ".safetensors":
        save_file({key: value.flip(0) for key, value in load_file(path).items()}, path)
    else:
        old, new = {".py": ("+1", "-1"), ".csv": ("sat", "ran"), ".jinja": ("why", "dog")}[path.suffix]
        path.write_text(path.read_text().replace(old, new))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def copy_again(folder):
    folder.rename("gone")
    shutil.copytree("gone", folder, copy_function=shutil.copyfile)
    shutil.rmtree("gone")


@pytest.fixture(scope="module")
def models(trained_model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    shutil.copytree(Path(trained_model.checkpoint[0].url).parent, folder / "step")
    (folder / "words").mkdir()
    shutil.copy(trained_model.tokenizer[0].url, folder / "words")
    (folder / "words/chat_template.jinja").write_text("{{ messages[0].content }} why")
    invoke(f"export {folder}/step {folder}/model --tokenizer {folder}/words")
    (folder / "model/chat_template.jinja").write_text(TEMPLATES["plain"])
    weights = {key: value.clone() for key, value in load_file(folder / "model/model.safetensors").items()}
    save_file(weights, folder / "model/model.safetensors")  # the header that ``edit`` writes
    name = "model.layers.0.mlp.down_proj"
    weight = weights[f"{name}.weight"]
    factors = {"A": weight[:2] * 9, "B": weight[:, :2] * 9}
    (folder / "adapter").mkdir()
    tensors = {
        f"base_model.model.model.layers.{layer}.mlp.down_proj.lora_{key}.weight": value.clone()
        for layer in range(2)
        for key, value in factors.items()
    }
    save_file(tensors, folder / "adapter/adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 2, "lora_alpha": 8, "target_modules": ["down_proj"]}
    config["base_model_name_or_path"] = "model"
    (folder / "adapter/adapter_config.json").write_text(json.dumps(config))
    return folder


@pytest.fixture(autouse=True)
def _project(models, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(models, tmp_path, dirs_exist_ok=True)
    item = {"id": "0", "task": "mine", "query": "the", "choices": [" cat", " dog"], "gold": 0}
    files = {
        "code/edited_code.py": CODE,
        "rows/a.csv": "text\nthe cat sat\nthe dog sat\n",
        "prompts.jsonl": "".join(json.dumps({"prompt": letter * 3}) + "\n" for letter in "abcdefgh"),
        "items.jsonl": json.dumps(item),
        "filter.yaml": FILTER,
        "train.yaml": TRAIN,
    }
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path / "code")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr("tokenmill.executors.references.model_digests.MIN_STAMPED_BYTES", 10_000)
    yield
    sys.modules.pop("edited_code", None)


@pytest.mark.parametrize("event", ["edited", "replaced", "touched", "downloaded"])
@pytest.mark.parametrize("name", INPUTS)
@pytest.mark.slow_except("model-replaced", "block-edited", "scored-downloaded")
def test_repeated_command_reruns_only_if_the_content_of_an_input_differs(name, event, caplog):
    file, command, result = INPUTS[name]

    # Run the command once.
    start(command)
    old = read_result(result)
    attempts = list_attempts()
    content = Path(file).read_bytes()

    # Copying or touching the input without changing its content reruns nothing.
    if event in ("replaced", "downloaded"):
        copy_again(Path(file).parent)
    if event in ("touched", "downloaded"):
        Path(file).touch()
        Path("model/results.json").write_text("{}")
        assert not re.search("ha(s|ve) changed", start(command) + caplog.text)
        assert list_attempts() == attempts != []
        return

    # After an edit, the results are those of a new run folder.
    edit(file)
    printed = start(command)
    start(command, "new")
    assert read_result(result) == read_result(result, "new") != old

    # The printed command, a repetition, and undoing the edit switch between both results without running
    # anything.
    attempts = list_attempts()
    assert "has changed" in invoke(
        re.search(r"To return to those results: tokenmill (\S+ \S+ \S+)", printed)[1]
    )
    assert read_result(result) == old
    start(command)
    assert read_result(result) == read_result(result, "new")
    Path(file).write_bytes(content)
    start(command)
    assert read_result(result) == old
    assert list_attempts() == attempts


@pytest.mark.parametrize("name", ["rows", "model"])
@pytest.mark.slow_except("rows")
def test_resume_use_new_inputs_keeps_the_options_set_by_an_earlier_resume(name):
    file, command, result = INPUTS[name]
    change = {"rows": "--set filter.writer.format=parquet", "model": "--max-new-tokens 3"}[name]
    start(command)
    invoke(f"resume run {change}")
    old = read_result(result)
    edit(file)
    if name == "rows":
        assert "add --use-new-inputs" in invoke("resume run", code=1)
    invoke("resume run --use-new-inputs")
    start(f"{command} {change}", "new")
    assert read_result(result) == read_result(result, "new") != old

    attempts = list_attempts()
    invoke("resume run --use-new-inputs")
    invoke("resume run --keep-old-inputs")
    assert read_result(result) == old
    assert list_attempts() == attempts


def test_resume_use_new_inputs_reruns_edited_code_only_with_update_code():
    start("run filter.yaml")
    old = read_result("filter.documents")
    edit("code/edited_code.py")
    assert "the code of a complete job has changed" in invoke("resume run", code=1)
    invoke("resume run --keep-old-inputs")
    assert "add --update-code" in invoke("resume run --use-new-inputs", code=1)
    invoke("resume run --use-new-inputs --update-code")
    assert read_result("filter.documents") != old


@pytest.mark.slow
def test_resume_restarts_training_on_new_tokens_only_with_use_new_inputs():
    tokens = Path("a.tokens").absolute()
    write_tokens(tokens, seed=0)
    start("run train.yaml --stop-at-step 1")
    tokens.unlink()
    write_tokens(tokens, seed=1)
    assert "add --use-new-inputs" in invoke("resume run", code=1)
    invoke("resume run --use-new-inputs")
    start("run train.yaml", "new")
    assert read_result("train.checkpoint") == read_result("train.checkpoint", "new") != []


def test_resume_continues_on_tokens_at_another_path_only_if_they_are_the_same(monkeypatch):
    monkeypatch.setattr("tokenmill.run_folder.listings.MAX_SMALL_BYTES", 5)
    write_tokens(Path("a.tokens").absolute(), seed=0)
    start("run train.yaml --stop-at-step 1")
    shutil.copy("a.tokens", "copy.tokens")
    data = bytearray(Path("a.tokens").read_bytes())
    data[len(data) // 2] ^= 1
    Path("other.tokens").write_bytes(data)
    resume = "resume run --set inputs.tokens={}.tokens --dry-run"
    assert "cannot continue" in invoke(resume.format("other"))
    assert "continues from the checkpoint" in invoke(resume.format("copy"))

    # Without the earlier file, only the user knows whether a large one with another time is its copy.
    Path("a.tokens").unlink()
    assert "add --keep-old-inputs" in invoke(resume.format("copy"))
    assert "continues from the checkpoint" in invoke(resume.format("copy") + " --keep-old-inputs")


@pytest.mark.parametrize("choice", ["--keep-old-inputs", "--use-new-inputs", "requeue", "resume"])
@pytest.mark.slow_except("--use-new-inputs")
def test_unfinished_training_restarts_after_a_code_edit_only_with_use_new_inputs(choice, monkeypatch):
    # Stop a training run and edit its code. A plain repetition is refused.
    write_tokens(Path("a.tokens").absolute(), seed=0)
    start("run train.yaml --stop-at-step 1")
    begun = folders_of("run")["train"].url
    edit("code/edited_code.py")
    assert re.search("add --keep-old-inputs.* --use-new-inputs", start("run train.yaml", code=1))
    assert "would mix two versions" in invoke("resume run", code=1)
    with monkeypatch.context() as requeued:
        requeued.setenv("SLURM_RESTART_COUNT", "1")
        assert "would mix two versions" in invoke("run train.yaml --run-dir run --executor local", code=1)
    if choice == "--use-new-inputs":
        start(f"run train.yaml {choice}")
        start("run train.yaml", "new")
        assert read_result("train.checkpoint") == read_result("train.checkpoint", "new") != []
        assert Path(begun, "progress/step-000001").exists()
        return

    # Every other choice finishes the training in its old job folder, with a warning.
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1" if choice == "requeue" else "0")
    commands = {
        "resume": "resume run --update-code",
        "requeue": "run train.yaml --run-dir run --keep-old-inputs",
    }
    printed = invoke(commands.get(choice, f"run train.yaml --run-dir run {choice}") + " --executor local")
    assert "its code has changed" in printed.rpartition("report:")[2]
    assert folders_of("run")["train"].url == begun
    assert folders_of("run")["train"].manifest()


@pytest.mark.slow
@pytest.mark.parametrize("command", ["resume run", "{} --run-dir run --keep-old-inputs --executor local"])
def test_unfinished_fine_tuning_can_continue_with_its_copy_of_an_edited_model(command):
    tuning = GRPO.replace("--steps 1", "--steps 2")
    start(f"{tuning} --stop-at-step 1")
    begun = folders_of("run")["policy"].url
    edit("model/model.safetensors")
    refusal = start(tuning, code=1)
    assert f"where: inputs.model ({Path('model').absolute()})" in refusal
    assert "add --keep-old-inputs" in refusal
    assert invoke(command.format(tuning)).endswith("keeps the results from the old files")
    assert folders_of("run")["policy"].url == begun


def test_resume_of_a_fixed_job_does_not_mix_its_finished_shards_with_those_of_the_fix():
    Path("rows/b.csv").write_text("text\nbug\n")
    Path("code/edited_code.py").write_text("def judge(document): return 1 / (document.text != 'bug') < 0")
    command = "run filter.yaml --set filter.sharding.target_bytes=1 --set filter.sharding.split_files=false"
    command += " --set filter.resources.max_attempts=1"
    start(command, code=1)
    Path("code/edited_code.py").write_text("def judge(document): return True")
    assert "would mix two versions" in invoke("resume run", code=1)
    invoke("resume run --update-code --use-new-inputs")
    start(command, "new")
    assert read_result("filter.documents") == read_result("filter.documents", "new") != []


def test_large_job_keeps_its_finished_shards_after_its_code_is_fixed(monkeypatch):
    monkeypatch.setattr("tokenmill.run_folder.listings.MAX_SMALL_BYTES", 5)

    # A bug in the user's code fails one of two shards.
    Path("rows/b.csv").write_text("text\nbug\n")
    Path("code/edited_code.py").write_text("def judge(document): return 1 / (document.text != 'bug') > 0")
    command = "run filter.yaml --set filter.sharding.target_bytes=1 --set filter.sharding.split_files=false"
    command += " --set filter.resources.max_attempts=1"
    start(command, code=1)
    [commit] = folders_of("run")["filter"].commits()

    # After the fix, `run` refuses to start the job again, and `resume --update-code` continues it.
    Path("code/edited_code.py").write_text(CODE)
    assert "the large job filter would restart" in start(command, code=1)
    invoke("resume run --update-code")

    # A later edit of the input is refused, unless the work is kept. The first commit is still there.
    Path("rows/b.csv").write_text("text\nlonger\n")
    assert "add --use-new-inputs" in start(command, code=1)
    end = start(f"{command} --keep-old-inputs").rpartition("report:")[2]
    assert "its code has changed" in end
    assert "inputs.rows has changed" in end
    assert commit in list(folders_of("run")["filter"].commits())


def test_plan_says_that_run_will_stop_after_an_edit_of_a_large_input(monkeypatch):
    monkeypatch.setattr("tokenmill.run_folder.listings.MAX_SMALL_BYTES", 5)
    start("run filter.yaml")
    Path("rows/b.csv").write_text("text\nlonger\n")
    assert "`run` will stop: inputs.rows has changed" in invoke("plan filter.yaml --run-dir run")
    assert "now use the current files" in invoke("resume run --use-new-inputs --dry-run")


def test_only_a_requeue_of_the_original_slurm_job_keeps_work_on_old_inputs(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    start("run filter.yaml")
    old = read_result("filter.documents")
    edit("rows/a.csv")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert start("run filter.yaml").endswith("a requeued job keeps the results from the old files")
    assert read_result("filter.documents") == old
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    start("run filter.yaml")
    assert read_result("filter.documents") != old


@pytest.mark.slow
@pytest.mark.parametrize("name", ["model", "scored"])
def test_edited_model_is_detected_by_the_plan_if_the_run_recorded_no_digest_for_it(name):
    file, command, result = INPUTS[name]
    start(command)
    old = read_result(result)
    record = json.loads(Path("run/run.json").read_text())
    del record["first_contents"], record["file_stamps"]
    Path("run/run.json").write_text(json.dumps(record))
    edit(file)
    Path(file).touch()
    if name == "model":  # an evaluation's import has always had digests
        assert "add --use-new-inputs" in start(command, code=1)
    start(f"{command} --use-new-inputs")
    assert read_result(result) != old


@pytest.mark.slow
def test_edited_script_and_its_dependents_rerun_only_with_use_new_inputs():
    def script(*command):
        return {"entry": "tokenmill.mapping.script.run", "layout": "gang", "config": {"command": command}}

    jobs = {"one": script("bash", "write.sh"), "two": script("cp", "a", "b") | {"after": ["one"]}}
    jobs = {name: job | {"resources": {"tasks": 1}} for name, job in jobs.items()}
    Path("scripts.yaml").write_text(json.dumps({"name": "scripts", "jobs": jobs}))
    for word in ("old", "new", "old"):
        Path("write.sh").write_text(f"echo {word} > a\n")
        if Path("run").exists():
            assert "may overwrite its results" in start("run scripts.yaml", code=1)
            assert Path("a").read_text().strip() != word
        start("run scripts.yaml --use-new-inputs")
        assert Path("b").read_text().strip() == word


def test_raising_num_steps_after_a_code_edit_does_not_reuse_the_old_checkpoint():
    write_tokens(Path("a.tokens").absolute(), seed=0)
    start("run train.yaml --stop-at-step 1")
    edit("code/edited_code.py")
    longer = "run train.yaml --set train.num_steps=3"
    assert "the unfinished training job train would restart" in start(longer, code=1)
    assert "continues" not in start(f"{longer} --use-new-inputs")
    start(longer, "new")
    assert read_result("train.checkpoint") == read_result("train.checkpoint", "new") != []


@pytest.mark.slow
def test_raising_num_steps_on_replaced_tokens_of_the_same_size_does_not_reuse_the_old_checkpoint():
    def write(first_id):
        writer = ShardWriter(vocab_size=VOCAB_SIZE, tokenizer_sha256=SHA256, end_id=0)
        for _ in range(200):
            writer.add(list(range(first_id, first_id + 20)))
        with Path("a.tokens").open("wb") as file:
            writer.write(file)

    write(1)
    start("run train.yaml")
    write(21)
    longer = "run train.yaml --set train.num_steps=3"
    start(longer)
    start(longer, "new")
    assert read_result("train.checkpoint") == read_result("train.checkpoint", "new") != []


def test_log_file_written_next_to_user_code_causes_no_rerun():
    Path("code/seen.log").write_text("x")
    Path("code/edited_code.py").write_text(
        "from pathlib import Path\n"
        "def judge(document):\n"
        "    with open(Path(__file__).parent / 'seen.log', 'a') as file:\n"
        "        return file.write('x') > 0\n"
    )
    start("run filter.yaml")
    attempts = list_attempts()
    assert "seen.log" in start("run filter.yaml").rpartition("report:")[2]
    assert list_attempts() == attempts


def test_edits_to_model_files_cause_a_rerun_or_an_error_depending_on_the_file():
    Path("code/edited_code.py").write_text(
        "import dataclasses\n@dataclasses.dataclass\nclass Config: ...\ndef run(config: Config, task): ..."
    )
    job = {"entry": "edited_code.run", "inputs": {"model": "own"}, "sharding": {"mode": "whole"}}
    Path("own.yaml").write_text(json.dumps({"name": "own", "inputs": {"own": "own"}, "jobs": {"use": job}}))
    Path("own/2_Dense").mkdir(parents=True)
    others = ["2_Dense/model.safetensors", "modeling_x.py", "training_args.bin"]
    for name in ("config.json", "model.onnx", *others):
        Path("own", name).write_text("{}")
    start("run own.yaml")
    for name in others:
        Path("own", name).write_text("longer")
    refusal = start("run own.yaml", code=1)
    assert [name for name in others if name in refusal] == others[:2]
    assert "now use the current files" in start("run own.yaml --use-new-inputs")
    assert "changed" not in start("run own.yaml")
    Path("own/model.onnx").write_text("[]")
    assert "inputs.own has changed" in start("run own.yaml")


@pytest.mark.parametrize("flag", ["", "--use-new-inputs"])
def test_requeued_script_picks_up_input_edits_in_later_commands_or_with_a_flag(flag, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    start("run filter.yaml")
    old = read_result("filter.documents")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    if not flag:
        start("run filter.yaml")
    edit("rows/a.csv")
    start(f"run filter.yaml {flag}")
    assert read_result("filter.documents") != old


def test_unmodified_model_weights_are_not_hashed_again(monkeypatch):
    first = ModelDigests("run", {})
    digest = first.digest(["model/model.safetensors"])
    monkeypatch.delattr(storage, "sha256_of")
    assert ModelDigests("run", first.stamps).digest(["model/model.safetensors"]) == digest
