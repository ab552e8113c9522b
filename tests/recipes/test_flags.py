"""Recipe flags build the same jobs as the equivalent ``--set``, or fail and say what to type."""

import functools
import json
import shlex
import sys
from pathlib import Path

import pytest
from typer.main import get_command
from typer.testing import CliRunner

import tokenmill
from tokenmill import recipes
from tokenmill.api.flags import print_flag_values
from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions, load_placed_site
from tokenmill.cli import app
from tokenmill.cli.editing.completion import complete
from tokenmill.config import yaml_values
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.declared import read_options
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.resources import NodeFacts
from tokenmill.recipes.flags.short_keys import preview_overrides
from tokenmill.recipes.flags.standard import ALL_OPTIONS, STANDARD_OPTIONS
from tokenmill.recipes.flags.translation import LATER_COMMAND_OPTIONS, translate_flags
from tokenmill.recipes.given_inputs.prompt_column import use_prompt_column
from tokenmill.recipes.loading import _TASKS, load_recipe, read_draft
from tokenmill.run_folder.reading import folders_of

GIB = 2**30
CLUSTER = NodeFacts(cores_per_node=64, gpus_per_node=4)
ENTRY_WITH_KEY = """
from dataclasses import dataclass

@dataclass
class Config:
    {key}: int = 1

def run(config: Config, task):
    pass
"""
OWN = """
name: own
inputs:
  documents: null  # the texts
options:
  - {name: keep, key: jobs.read.config.blocks.sample.share, help: Share of the texts to keep.}
  - text-column
jobs:
  read:
    entry: tokenmill.data.pipeline.run
    inputs: {source: documents}
    config: {blocks: [{kind: sample, share: 1.0}]}
"""


def read_values(name):
    return yaml_values.load_yaml(recipes.find_recipe(name))


@functools.cache
def find_run_command():
    return get_command(app).get_command(None, "run")


def split_words(words):
    command = find_run_command()
    context = command.context_class(command)
    command.read_line(context, words)
    return context.meta["line"]


def translate(line, nodes=CLUSTER):
    split = split_words(shlex.split(line))
    [name] = split.arguments
    return name, translate_flags(read_values(name), split.flags, nodes, split.own_options)


def load(line):
    return recipes.load_recipe(*translate(line), need_inputs=False)


def invoke(line, code=0):
    result = CliRunner().invoke(app, shlex.split(line))
    assert result.exit_code == code, result.output
    return result.output


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.yaml").write_text(OWN)
    for name in ("a", "b"):
        (tmp_path / f"{name}.jsonl").write_text(json.dumps({"id": name, "text": f"The text {name}."}) + "\n")
    return tmp_path


SAME = {
    "own-model --steps 8": "train.num_steps=8 warmup_steps=4",
    "own-model --steps 8 --warmup-steps 1": "train.num_steps=8 warmup_steps=1",
    "continue-pretraining --steps 6": "train.num_steps=6 warmup_steps=1",
    "own-model --steps 10": "train.num_steps=10",
    "dedup --output-format parquet": "jobs.dedup.config.writer.format=parquet",
    "dedup --ngram 13": "ngram_words=13",
    "llama-135m --scheduler cosine": "schedule.shape=cosine",
    "sft --save-total-limit 2": "",
    "sft --packing --resume --attn_implementation sdpa --logging_steps 10": "",
    "llama-135m --packing best_fit": "packing=best_fit",
    "sft --batch-size 2 --grad-accum 8": "sft.batch_size=16",
    "sft --per_device_train_batch_size 2 --grad-accum 3 -n8 --tp 2": (
        "sft.batch_size=24 sft.tasks=8 parallel.tp=2"
    ),
    "llama-135m --micro-batch-size 4 --grad-accum 2": "microbatch_size=4 batch_size=64",
    "llama-135m --global-batch-size 64 --grad-accum 2": "microbatch_size=4 batch_size=64",
    "llama-135m --tokens 10B --warmup-ratio 0.01 --min-lr 3e-4": (
        "num_steps=9537 warmup_steps=96 min_ratio=0.1"
    ),
    "sft --lora-dropout 0.1 --batch-tokens 99 --min-ratio 0": "lora.dropout=0.1 batch_tokens=99 min_ratio=0",
    "sft --lora-experts --lora-rank 4": "lora.experts=true lora.rank=4",
    "sft --lora-experts false --steps 3": "num_steps=3",
    "sft --lora-dropout 0 --steps 3": "num_steps=3",
    "sft --warmup-steps 7": "num_warmup_steps=7",
    "continue-pretraining --epochs 2": "num_passes=2",
    "continue-pretraining --max-tokens 1e6": "budget_tokens=1000000",
    "own-model --hours 0.5": "budget.minutes=30",
    "llama-135m --layers 6 --hidden-size 192": "'model_changes={num_layers: 6, hidden_size: 192, "
    "num_heads: 3, num_kv_heads: 3, head_dim: 64, intermediate_size: 512}'",
    "batch --max-tokens 16": "max_new_tokens=16",
    "sft --lr 1e-4 --epochs=2": "sft.learning_rate=1e-4 sft.num_epochs=2",
    "sft --learning_rate 1e-4 --num_train_epochs 2": "sft.learning_rate=1e-4 sft.num_epochs=2",
    "sft lr=1e-4 --lora epochs=2": "sft.learning_rate=1e-4 sft.num_epochs=2 lora.rank=16",
    "--lora --steps 5 sft": "lora.rank=16 sft.num_steps=5",
    "sft --lora_r 8 --use_peft True": "lora.rank=8",
    "sft --lora false": "",
    "sft --sheet Train --encoding cp1252": "examples.sheet=Train examples.encoding=cp1252",
    "tokens --text-column body --tokenizer t.json": "tokens.text_key=body tokenizer=t.json",
    "sft --qlora": "lora.rank=16 sft.nf4=true",
    "sft --lora-layers query,value": "lora.layers=[query,value]",
    "sft --lora-target-modules q_proj v_proj": "lora.target_modules=[q_proj,v_proj]",
    "sft --max_length 4096": "examples.max_tokens=4096",
    "sft --gradient_checkpointing --fsdp": "parallel.recompute=full parallel.sharding=parameters",
    "sft --report_to wandb,tensorboard": "tracking.trackers=[wandb,tensorboard]",
    "sft --prompt-column 2024": "'examples.columns.prompt=\"2024\"'",
    "sft --keep-best false --optimizer.beta2 0.9": "keep_best=false optimizer.beta2=0.9",
    "sft --schedule cosine --warmup_ratio 0.1": "sft.schedule=cosine warmup_share=0.1",
    "sft --wandb --tensorboard": "tracking.trackers=[wandb,tensorboard]",
    "sft --tasks piqa": "benchmarks.tasks=[piqa]",
    "sft -lr 1e-4 -tp=2 -n2": "sft.learning_rate=1e-4 parallel.tp=2 sft.tasks=2",
    "dpo --loss-type kto": "dpo.loss=kto examples.kind=labelled",
    "shakespeare --vocab-size 512": "tokenizer.vocab_size=512 train.config.model.vocab_size=512",
    "llama-135m --vocab-size 512": "jobs.train.config.vocab_size=512",
    "llama-8b --pp 2 --pp-schedule afab": "parallel.pp=2 parallel.pipeline=afab",
    "sft --pipeline_parallel_schedule GPipe": "parallel.pipeline=afab",
    "llama-70b --pp-schedule 1f1b": "parallel.pipeline=1f1b parallel.chunks_per_rank=1",
    "llama-70b --pp-schedule breadth-first": "parallel.pipeline=breadth-first",
    "llama-70b --chunks-per-rank 2 --pp-schedule 1f1b": "parallel.pipeline=1f1b parallel.chunks_per_rank=2",
    "chat-model --gpus 0 --ntasks 37": "budget.cpus=37",
    "continue-pretraining --trainer.model-changes.experts.balance_loss 0.001": (
        "jobs.train.config.trainer.model_changes.experts.balance_loss=0.001"
    ),
    "dpo --beta 0.2 --loss_type ipo": "dpo.beta=0.2 dpo.loss=ipo",
    "grpo --reward json:dumps": "'policy.rewards=[{kind: function, function: json.dumps}]'",
    "rlhf --job sft --lr 1e-4": "sft.learning_rate=1e-4",
    "llama-8b --lr 1e-3 --tp 4 --seq-len 4096": "peak_learning_rate=1e-3 parallel.tp=4 train.seq_len=4096",
    "continue-pretraining --lr 1e-4": "trainer.schedule.peak_learning_rate=1e-4",
    "own-model --minutes 2 --language de,fr": "budget.minutes=2 language=[de,fr]",
    "own-model --gpus 2": "train.tasks=2 train.gpus=1 size.gpus=1 size.num_ranks=2",
    "chat-model --hours 4 -N2 --gres=gpu:4": "budget.hours=4 budget.gpus=8",
    "batch --prompt '{text}: yes, or no?'": "'answer.prompt=\"{text}: yes, or no?\"'",
}


@pytest.mark.not_quick
@pytest.mark.parametrize("line", SAME)
def test_recipe_flag_builds_same_jobs_as_equivalent_set_override(line):
    expected = recipes.load_recipe(translate(line)[0], shlex.split(SAME[line]), need_inputs=False)
    assert load(line) == expected


RESOURCES = {
    "sft --nodes 2 --gpus-per-node 8": ("sft", {"tasks": 16, "gpus": 1, "tasks_per_node": 8}),
    "sft --gpus-per-node 2": ("sft", {"tasks": 2, "gpus": 1, "tasks_per_node": 2}),
    "sft -G 8 -N 4 -c 6": ("sft", {"tasks": 8, "tasks_per_node": 2, "cpus": 6}),
    "sft -n 4 --gpus-per-task 1": ("sft", {"tasks": 4, "gpus": 1}),
    "sft --ntasks 2": ("sft", {"tasks": 2, "gpus": 0}),
    # The units of bare numbers are those of sbatch(1): minutes and mebibytes.
    "sft --time 90 --mem 1024": ("sft", {"time_seconds": 5400, "memory_bytes": GIB}),
    "sft -t 1-12 --gpus 8 --mem 64G": ("sft", {"time_seconds": 129_600, "memory_bytes": 16 * GIB}),
    "sft --gpus 8 --mem-per-gpu 20G": ("sft", {"memory_bytes": 20 * GIB}),
    "sft -c 4 --mem-per-cpu 2G": ("sft", {"memory_bytes": 8 * GIB}),
    "sft --gpus 8 --time 12:00:00": ("examples", {"gpus": 0, "time_seconds": 3600}),
    "sft --job examples --time 2:00:00": ("examples", {"time_seconds": 7200}),
    "dpo --gpus 8": ("reference", {"gpus": 1}),
    "llama-8b --nodes 4": ("train", {"tasks": 16, "tasks_per_node": 4}),
    "llama-135m --gpus 0": ("train", {"tasks": 8, "gpus": 0}),
    "batch --gpus 8 --tp 4": ("answer", {"tasks": 2, "gpus": 4}),
    "tokens --nodes 2 --mem 128G": ("tokens", {"tasks": 128, "memory_bytes": 2 * GIB}),
    "tokens --ntasks 100": ("tokenizer", {"tasks": 0}),
}


@pytest.mark.parametrize("line", RESOURCES)
def test_sbatch_style_flags_set_job_resources(line):
    name, expected = RESOURCES[line]
    [resources] = [job.resources for job in load(line).jobs if job.name == name]
    assert {key: getattr(resources, key) for key in expected} == expected


REFUSED = {
    "sft --nodes 2": "add --gpus-per-node",
    "sft --nodes 2 --gpus 5": "do not fill",
    "sft -N 2 --gpus-per-node 8 --gpus 8": "do not fill",
    "sft --gpus-per-node 8 --ntasks-per-node 1": "remove --ntasks-per-node",
    "sft --gpus many": "not a valid count",
    "sft --mem 0": "pass an amount",
    "sft --mem 1G --mem-per-cpu 1G": "two ways",
    "sft --lr 1e-4 1e-5": "takes one value",
    "sft --model ''": "needs a value",
    "sft --lora 16": "is a switch",
    "sft --per_device_train_batch_size 4 --grad-accum 2 --batch-size 32": "contradict",
    "sft --grad-accum 3 --global-batch-size 32": "contradict",
    "sft --grad-accum 0": "not a valid count",
    "sft --no-packing": "not supported",
    "sft --completion_only_loss False": "not supported",
    "tokens --resume-from-checkpoint old/step-5": "not supported",
    "sft --layers 6": "only for a new model",
    "tokens --dedup": "run dedup",
    "continue-pretraining --layers 6": "sizes of a trained model cannot be changed",
    "own-model --warmup-ratio 0.1": "add --steps N",
    "own-model --hidden-size 100 --heads 3": "cannot be split into 3 heads",
    "llama-8b --tokens 1B --steps 5": "keep one",
    "rlhf --grad-accum 2": "--job sft",
    "sft --colour red --gpus many --no-packing": "(?s)3 flags.*--colour.*--no-packing.*not a valid count",
    "sft --epoch 2": r"did you mean --epochs 2\?",
    "sft --wd-schedule linear": "fix: `tokenmill run sft --help`",
    "sft --detatch": r"did you mean --detach\?",
    "sft --name mine": "--run-dir runs/NAME",
    "sft --dataset_text_field body": "--prompt-column NAME",
    "grpo --reward a.b --reward-weights 1,2": "needs one weight",
    "grpo --reward-weights 1": "name the functions",
    "web --output-format parquet": "does not output documents",
    "batch --jobs.answer.config.format openai --output-format parquet": "always JSON lines",
    "sft --nice 5": 'nice: "5"',
    "sft --gpus 6 --mem 60G": "--gpus 6 --mem 60G --nodes 2",
    "sft --patience-steps 3": "tokenmill fields sft sft",
    "sft --use-dora": "fix: `tokenmill run sft --help`",
    "dedup --exact": r"fields dedup JOB` all options of a job \(signatures, ",
    "own-model --keep-last 2": "--save-total-limit N",
    "sft --seeds 1,2": "--sweep JOB.seed=",
    "sft --modle a": r"did you mean --model a\?",
    "sft --extra-steps 4": "--steps TOTAL",
    "sft --freeze-layers 4": "optimizer.rules",
    "tokens --add-data a": "--data OLD NEW",
    "batch --choices a,b": "enum",
    "documents --min-words 9": "gopher_quality",
    "documents --redact-pii": "the block pii",
    "dedup --column body": "expected: .*--text-column",
    "sft --column b": "expected: .*--prompt-column",
    "sft --job sft": "no flag changes",
    "llama-8b --epochs 2": "--steps N",
    "llama-8b --model gpt2": "run continue-pretraining",
    "rlhf --lr 1e-4": "--job sft",
    "tokens --gpus 2": "--ntasks N",
}


@pytest.mark.parametrize("line", REFUSED)
def test_a_flag_without_effect_is_refused(line):
    with pytest.raises(ConfigError, match=REFUSED[line]):
        translate(line)


def test_set_accepts_trl_option_names_and_suggests_flags_for_sbatch_names():
    assert recipes.full_overrides("sft", ["max_length=9"]) == ["jobs.examples.config.max_tokens=9"]
    assert recipes.full_overrides("sft", ["sweep.lora_r=[4, 8]"]) == [
        "sweep.jobs.sft.config.lora.rank=[4, 8]"
    ]
    for text, fix in {
        "nodes=2": "--nodes 2",
        "gpus=4": "--gpus 4",
        "report_to=wandb": "--report-to wandb",
    }.items():
        with pytest.raises(ConfigError, match=fix):
            recipes.full_overrides("sft", [text])


@pytest.mark.not_quick
@pytest.mark.parametrize("task", [name for names in _TASKS for name in names.split()])
def test_command_suggested_for_task_name_used_as_recipe_name_is_valid(task):
    with pytest.raises(ConfigError) as caught:
        recipes.find_recipe(task)
    recipe = load(caught.value.fix.partition(", write ")[2].removesuffix(" instead"))
    if task == "filter":
        assert '"only_html": true' in json.dumps([plain(job.config) for job in recipe.jobs])


def test_option_names_and_aliases_are_unique():
    names = [each for name, option in ALL_OPTIONS.items() for each in (name, *option.aliases.split())]
    assert len(names) == len(set(names))


@pytest.mark.not_quick
def test_recipe_options_target_existing_keys_and_every_standard_option_is_used():
    used = set()
    for recipe in recipes.list_recipes():
        outline = RecipeOutline(read_values(recipe))
        fitting = {name for name, option in STANDARD_OPTIONS.items() if outline.find_targets(option)}
        fitting.add("filter")  # this flag adds its own job
        used |= fitting
        for name, own in read_options(outline.values).items():
            if own:
                known = {*outline.keys, *(("inputs", each) for each in outline.inputs)}
                known |= {("jobs", job, "when") for job in outline.optional_jobs}
                known |= {("jobs", job, "release") for job in outline.jobs}
                mappings = [key for key in outline.keys if key[-1] == "columns"]  # their keys have no schema
                known |= {(*key, usual) for key in mappings for usual in ("prompt", "completion")}
                known.add(("secrets", "ENDPOINT_API_KEY"))  # secrets have no schema either
                assert {tuple(key.split(".")) for key in own.keys} <= known, (recipe, name)
            else:
                assert name in fitting, (recipe, name)
    used |= {"per-device-train-batch-size", "gradient-accumulation-steps", "min-lr"}  # these have no key
    assert used == STANDARD_OPTIONS.keys()


@pytest.mark.parametrize(
    ("words", "recipe", "flags", "folder"),
    [
        ("kto --lr 1", "dpo", ["--loss-type kto", "--lr 1"], "runs/kto"),
        ("lora -J mine", "sft", ["--lora true"], "runs/mine"),
    ],
)
def test_recipe_shorthand_expands_to_recipe_name_and_flags(words, recipe, flags, folder):
    line = split_words(words.split())
    assert (line.own_words, list(map(str, line.flags))) == ([recipe], flags)
    assert line.choose_run_dir(recipe, None) == folder


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("sft --batch-size 2 --grad-accum 4 --set sft.tasks=8", "x 8 data parallel = 64"),
        ("llama-135m --grad-accum 2 --set microbatch_size=4 --sweep lr=1e-3,2e-3", "parallel = 64"),
        ("llama-135m --tokens 1B --set batch_size=256", "--steps 1908"),
        ("own-model --tokens 1M --microbatch-size 32", "--batch-size 32"),
        ("sft --grad-accum 4 --set sft.batch_size=2", "--set replaces jobs.sft.config.batch_size=32"),
        ("sft --grad-accum 4 --sweep sft.tasks=1,2", "depends on the swept key"),
        ("llama-135m --min-lr 1e-4 --sweep lr=1e-3,2e-3", "depends on the swept key"),
        ("llama-135m --min-lr 1e-4 --min-ratio 0.5", "two flags set the same option"),
        ("mup-sweep --job narrow --min-lr 1e-4", "depends on the swept key"),
        ("dpo --grad-accum 2 --set jobs.dpo.resources=${jobs.reference.resources}", "ranks is not known"),
    ],
)
@pytest.mark.usefixtures("project")
def test_derived_flag_values_account_for_set_and_sweep_overrides(line, shown):
    assert shown in invoke(f"plan {line}", 1)  # the inputs are missing


@pytest.mark.parametrize("count", ["--gpus", "--ntasks"])
def test_mem_flag_assumes_one_node_only_if_all_tasks_fit_on_it(count):
    line = f"sft {count} 8 --mem 4G"
    assert translate(line, NodeFacts()) == translate(f"{line} --nodes 1", NodeFacts())
    with pytest.raises(ConfigError, match="nodes is not known"):
        translate(f"sft {count} 9 --mem 4G", NodeFacts())
    with pytest.raises(ConfigError, match="nodes is not known"):
        translate(line, NodeFacts(cores_per_node=6, gpus_per_node=6))


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--ntasks 8", ["stays at 3G", "now chosen"]),
        ("--ntasks 4 --nodes 2", ["stays at 3G"]),
        ("--ntasks 4 --mem 6G", ["as with --nodes 1"]),
        ("--time 5", []),
    ],
)
def test_resume_with_new_task_count_explains_effect_on_memory_and_nodes(line, expected):
    values = preview_overrides(read_values("sft"), translate("sft --ntasks 2 --nodes 1 --mem 6G")[1])
    notes = []
    flags = split_words(line.split()).flags
    translate_flags(values, flags, NodeFacts(), note=notes.append, command=["tokenmill", "resume", "run"])
    phrases = ("stays at 3G", "now chosen", "as with --nodes 1")
    assert [each for each in phrases if each in " ".join(notes)] == expected


def test_recipe_help_lists_options_of_its_command_and_hides_unset_defaults():
    shown = invoke("run dedup --help")
    assert "--detach" in shown
    assert "--dry-run" in shown
    assert "default: 0.0" not in shown
    assert "--detach" not in invoke("plan dedup --help")


def test_mem_flag_is_divided_by_task_count_from_set_override():
    flags = split_words(["sft", "--mem", "8G"]).flags
    nodes = NodeFacts(is_one_machine=True)
    [override] = translate_flags(read_values("sft"), flags, nodes, later=["sft.tasks=4"])
    assert override.value["memory_bytes"] == 2 * GIB


@pytest.mark.not_quick
def test_no_exclusive_flag_overrides_exclusive_in_site_file(project):
    (project / "site.yaml").write_text("flags: {exclusive: true}")
    command = "plan own.yaml --data a.jsonl --site site.yaml"
    assert "#SBATCH --exclusive" in invoke(command)
    assert "--exclusive" not in invoke(f"{command} --no-exclusive")
    site = load_placed_site(PlacementOptions(site="site.yaml", exclusive=False))
    assert not site.for_controller().flags["exclusive"]


def test_output_dir_flag_names_run_folder_even_with_file_extension():
    line = split_words(["sft", "--output_dir", "qwen.lora"])
    assert line.own_words == ["sft", "--run-dir", "qwen.lora"]


def test_eval_dataset_flag_replaces_heldout_share_of_training_data():
    job = load("dpo --eval-dataset val.jsonl").jobs[0]
    assert (job.inputs["heldout_rows"], job.config["heldout_share"]) == ("eval_data", 0)
    assert "heldout_rows" not in load("dpo").jobs[0].inputs


@pytest.mark.usefixtures("project")
def test_plan_reports_how_flags_were_interpreted_and_corrects_typos():
    shown = invoke("plan own.yaml --data a.jsonl --keep 0.5 --resume")
    assert "flags set: blocks.sample.share=0.5 (read)" in shown
    assert "--resume is not needed" in shown
    assert "plan own.yaml --keep=1 --text-column a`" in invoke("plan own.yaml --keeep=1 --text-colum a", 2)


@pytest.mark.not_quick
@pytest.mark.usefixtures("project")
def test_extra_sbatch_flags_are_validated_and_written_to_batch_script():
    flags = [
        "--exclusive",
        "--exclude=n1",
        "--nodelist=n2",
        "--mail-user=me",
        "--mail-type=END",
        "--begin=2099-01-01",
    ]
    shown = invoke(f"plan own.yaml --data a.jsonl --job read --gres gpu:a100:1 {' '.join(flags)}")
    for flag in (*flags, "--gpus-per-task=a100:1"):
        assert f"#SBATCH {flag}" in shown
    assert "may refuse" not in shown
    assert "may refuse a --nodelist" in invoke("plan own.yaml --data a.jsonl --nodelist n[1-2]")
    assert "not a time" in invoke("plan own.yaml --data a.jsonl --begin soon", 1)
    controller = load_placed_site(
        PlacementOptions(exclusive=True, nodelist="n2", exclude="n1")
    ).for_controller()
    assert controller.flags == {"exclude": "n1"}


@pytest.mark.parametrize(("constraint", "name"), [("A100&ib", "a100"), ("a100|h100", ""), ("a100_40gb", "")])
def test_gpu_type_is_inferred_from_constraint_only_when_unambiguous(constraint, name):
    assert PlacementOptions(constraint=constraint).hardware_name == name


@pytest.mark.not_quick
def test_output_flag_with_file_extension_is_validated_and_writes_one_file(project):
    command = "run own.yaml --data a.jsonl b.jsonl --executor local --output"
    assert "--output all.jsonl" in invoke(f"{command} all.ods", 1)
    assert "--output all.jsonl\n" in invoke(f"{command} all.jsonl.bz2", 1)
    assert "several sets" in invoke(f"{command} all.jsonl --sweep share=0.5,1 --dry-run", 1)
    assert "already exists" in invoke(f"{command} a.jsonl", 1)
    assert "without --detach" in invoke(f"{command} all.jsonl --detach", 1)
    assert "not a file of documents" in invoke("run tokens --data a.jsonl --output tokens.bin", 1)
    invoke(f"{command} all.jsonl")
    assert [json.loads(line)["id"] for line in (project / "all.jsonl").read_text().splitlines()] == ["a", "b"]


@pytest.mark.not_quick
def test_the_recipe_dedup_keeps_one_of_two_copies(project):
    texts = ["one two three four five six seven"] * 2 + ["a quite different text of some words"]
    (project / "c.jsonl").write_text("".join(json.dumps({"body": text}) + "\n" for text in texts))
    invoke("run dedup --data c.jsonl --text-column body --threshold 0.8 -o kept.parquet --executor local")
    assert [each.text for each in tokenmill.read_documents("kept.parquet")] == texts[1:]


@pytest.mark.parametrize(("other", "reader"), [("id", {"text_key": "prompt"}), ("text", None)])
def test_batch_recipe_reads_prompt_column_when_rows_have_no_text_column(other, reader, project):
    (project / "p.jsonl").write_text(json.dumps({"prompt": "Why?", other: "a"}))
    draft = read_draft(read_values("batch"), ["inputs.documents=p.jsonl"], need_inputs=True)
    assert use_prompt_column(draft).jobs["answer"]["config"].get("reader") == reader
    overrides = [*draft.overrides, "jobs.answer.config.reader.id_key=name"]
    draft = read_draft(read_values("batch"), overrides, need_inputs=True)
    assert use_prompt_column(draft).jobs["answer"]["config"]["reader"] == {"id_key": "name", **(reader or {})}


@pytest.mark.parametrize("data", ["rows/q.csv", "rows", "rows/*.csv", "sample://maths"])
def test_batch_recipe_needs_no_text_column_when_the_prompt_names_its_columns(data, project):
    (project / "rows").mkdir()
    (project / "rows/q.csv").write_text("question,topic\nWhy?,physics\n")
    overrides = [f"inputs.documents={data}", "jobs.answer.config.prompt='{question}'"]
    draft = read_draft(read_values("batch"), overrides, need_inputs=True)
    assert use_prompt_column(draft).jobs["answer"]["config"]["reader"] == {"text_key": "question"}


@pytest.mark.parametrize("data", ["rows/q.csv", "rows", "rows/*.csv"])
def test_batch_recipe_prefers_the_trained_column_to_a_usual_one(data, project, monkeypatch):
    (project / "rows").mkdir()
    (project / "rows/q.csv").write_text("ticket,question\nIt is late.,Why?\n")
    trained = {"prompt": "ticket", "completion": "team"}
    monkeypatch.setattr("tokenmill.recipes.given_inputs.prompt_column._read_job_columns", lambda *_: trained)
    draft = read_draft(read_values("batch"), [f"inputs.documents={data}"], need_inputs=True)
    assert use_prompt_column(draft).jobs["answer"]["config"]["reader"] == {"text_key": "ticket"}


def read_identities(folder):
    return [job["identity"] for job in json.loads((folder / "run.json").read_text())["jobs"]]


@pytest.mark.not_quick
def test_flags_python_keywords_and_set_overrides_give_same_job_identities(project):
    # Pass the same options as flags, as --set overrides and as Python keywords.
    invoke("run own.yaml --data a.jsonl --documents b.jsonl --keep 0.99 -o flags --executor local")
    invoke("run own.yaml --set documents=[a.jsonl,b.jsonl] --set sample.share=0.99 -o set --executor local")
    tokenmill.run("own.yaml", "python", data=["a.jsonl", project / "b.jsonl"], keep=0.99, executor="local")

    # A fourth run starts without --keep, and gets that flag only when it is resumed.
    invoke("run own.yaml --data a.jsonl b.jsonl -o resumed --executor local")
    assert read_identities(project / "resumed") != read_identities(project / "set")
    assert "has no effect without SLURM" in invoke("resume resumed --keep 0.99 --time 2:00:00")
    for name in ("flags", "python", "resumed"):
        assert read_identities(project / name) == read_identities(project / "set")


@pytest.mark.not_quick
@pytest.mark.usefixtures("project")
def test_resume_rewrites_flags_as_set_overrides_for_frozen_code(monkeypatch):
    invoke("run own.yaml --data a.jsonl --executor local")
    monkeypatch.setattr(sys, "argv", ["tokenmill", "resume", "runs/own", "--keep", "0.99", "--quiet"])
    invoke(shlex.join(sys.argv[1:]))
    assert sys.argv[2:] == ["--set", "jobs.read.config.blocks.sample.share=0.99", "runs/own", "--quiet"]


@pytest.mark.not_quick
@pytest.mark.usefixtures("project")
def test_option_given_twice_is_reported():
    for command in ("plan", "run --quiet --executor local"):
        assert "To read both" in invoke(f"{command} own.yaml --set documents=a.jsonl --set documents=b.jsonl")
    assert "given twice" in invoke("plan own.yaml --data b.jsonl --keep 0.5 --set sample.share=0.6")


@pytest.mark.usefixtures("project")
def test_usage_errors_suggest_the_correct_flag_and_hide_secrets():
    assert "--keep" in invoke("run own.yaml --colour red", 2)
    assert "--data or --model. Put one before 'a.jsonl'" in invoke("run own.yaml a.jsonl", 2)
    assert "--partition NAME" in invoke("run own.yaml --data a.jsonl --nodes 2", 1)
    assert "log file of sbatch" in invoke("run own.yaml --data a.jsonl -o slurm-%j.out", 2)
    assert "my-secret" not in invoke("run own.yaml --hub_token my-secret", 2)


@pytest.mark.parametrize(
    ("keywords", "message"),
    [
        ({"dry_run": True}, r"tokenmill\.plan"),
        ({"text_colum": "body"}, "did you mean text_column='body'"),
        ({"colour": "red"}, "keep, text_column"),
    ],
)
@pytest.mark.usefixtures("project")
def test_python_run_raises_config_error_for_invalid_keyword(keywords, message):
    with pytest.raises(ConfigError, match=message):
        tokenmill.run("own.yaml", "run", **keywords)


@pytest.mark.not_quick
def test_kto_loss_keeps_preference_pairs_that_reward_model_also_reads():
    [job] = [job for job in load("back-to-basics --job dpo --loss-type kto").jobs if job.name == "ranked"]
    assert plain(job.config)["kind"] == "preferences"


@pytest.mark.usefixtures("project")
def test_single_dash_long_option_is_not_parsed_as_short_option_with_value():
    assert '"error"' in invoke("status -json", 1)


@pytest.mark.usefixtures("project")
def test_help_and_completion_have_the_flags_of_a_users_recipe():
    shown = " ".join(invoke("run own.yaml --help").split())
    assert "--keep VALUE Share of the texts to keep. (default: 1.0)" in shown
    assert "--data required the texts" in shown
    assert "--keep" in [word.text for word in complete(["run", "own.yaml", "--ke"])]
    assert [word.text for word in complete(["plan", "sft", "--lora", "--data", "a."])] == ["a.jsonl"]


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ("[lr, learning_rate]", "twice"),
        ("[epoch]", "'epochs'"),
        ("[{name: --x, key: a}]", "not a valid name"),
        ("[{name: xy, key: a, set: {b: 1}}]", "both `key` and `set`"),
        ("[{name: xy}]", "no key"),
    ],
)
def test_invalid_options_section_of_recipe_is_refused(section, message):
    with pytest.raises(ConfigError, match=message):
        read_options(yaml_values.parse_yaml(f"options: {section}", "mine.yaml"))


def test_reward_weights_flag_assigns_weights_to_reward_functions_in_order():
    _, [rewards] = translate("grpo --reward-weights 1,0.2 --reward a.b --reward a.c")
    assert [(each["function"], each["weight"]) for each in rewards.value] == [("a.b", 1), ("a.c", 0.2)]


@pytest.mark.usefixtures("project")
def test_data_flag_is_split_at_commas_only_if_the_paths_exist():
    assert translate("sft --data a.jsonl,b.jsonl") == translate("sft --data a.jsonl b.jsonl")
    assert translate("sft --data a.jsonl,c")[1][0].value == "a.jsonl,c"


ANSWERS = {
    "continue-pretraining --data a.jsonl:4,b.jsonl:1": "--data a.jsonl --general b.jsonl --replay-share 0.2`",
    "sft --lora --packing=false --save-strategy epoch": "2 flags cannot be used",
    "own-model --epochs 2": "--max-epochs N limits",
    "own.yaml --colour red": "`tokenmill fields own.yaml read`",
    "own.yaml -o x.jsonl -o y.jsonl": "--output is given more than once",
    "sft --lr 1e-4 --learning-rate 1e-5": "--lr is given more than once",
    "own.yaml --gres gpu:a100:1 --gpu-type h100": "--gpu-type is given more than once",
    "own.yaml -o x.jsonl --output-format parquet": "Omit --output-format",
    "dedup --help": "--output FILE",
    "dedup --data a.jsonl --mail-type END": "SLURM sends mail for each job",
}


@pytest.mark.not_quick
@pytest.mark.parametrize("line", ANSWERS)
@pytest.mark.usefixtures("project")
def test_hint_for_mistaken_flags_is_printed_exactly_once(line):
    output = CliRunner().invoke(app, ["run", *line.split(), "--dry-run"]).output
    assert output.replace(" --dry-run", "").count(ANSWERS[line]) == 1, output


@pytest.mark.parametrize(
    ("typed", "own", "flags"),
    [
        ("--data a b --dry_run true -N2 lr=1e-4", "--dry-run", ["--data a b", "-N 2", "--lr 1e-4"]),
        ("--exclusive false --detach False --lr 1", "--no-exclusive", ["--lr 1"]),
        (
            "--lr 1 -N2 --data a --max_lr 2 --nodes=3 --data b",
            "",
            ["--data a", "--max_lr 2", "--nodes 3", "--data b"],
        ),
        ("-json -qos low -pa_b --set a=b account=c", "--json --qos low -p a_b --set a=b --account c", []),
    ],
)
def test_arguments_are_split_into_command_options_and_recipe_flags(typed, own, flags):
    line = split_words(["sft", *typed.split()])
    assert (line.own_words, list(map(str, line.flags))) == (["sft", *own.split()], flags)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("site", "typed", "count"),
    [
        ('flags: {mem: ""}', "--mem 8G", 1),
        ('flags: {mem: "0"}', "--mem-per-cpu 8G", 1),
        ('flags: {cpus_per_task: "1"}', "-c 1", 0),
        ('flags: {time: "1:00:00"}', "--time 60", 0),
        ('flags: {mem: ""}', "--time 60", 0),
        ('gpu_jobs: {flags: {mem: "0"}}', "--mem 8G", 0),
    ],
)
def test_site_flag_that_overrides_resource_flag_is_reported_once(project, site, typed, count):
    (project / "site.yaml").write_text(site)
    assert invoke(f"plan own.yaml --data a.jsonl --site site.yaml {typed}").count("the flag `") == count


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("site", "typed"),
    [
        ("flags: {mem: 4G}", "--mem 8G"),
        ("flags: {mem_per_cpu: 8G}", "--mem 8G"),
        ('flags: {cpus_per_task: "4"}', "-c 1"),
        ('cpu_jobs: {flags: {time: "30"}}', "--time 60"),
    ],
)
def test_resource_flag_that_the_site_would_replace_is_refused(project, site, typed):
    (project / "site.yaml").write_text(site)
    assert "would replace --" in invoke(f"plan own.yaml --data a.jsonl --site site.yaml {typed}", code=1)


@pytest.mark.parametrize("options", [{"executor": "slurm"}, {"partition": "short"}])
def test_site_file_named_default_is_not_treated_as_the_default_site(project, options):
    (project / "default.yaml").write_text("account: lab")
    for file in ("", "default.yaml"):
        site = load_placed_site(PlacementOptions(site=file, **options))
        assert {each.is_default for each in (site, site.for_controller(), *site.job_sites())} == {not file}


def test_reward_flag_accepts_file_and_function_and_refuses_invalid_files(project, monkeypatch):
    monkeypatch.setattr("sys.path", [entry for entry in sys.path if entry])
    (project / "sub").mkdir()
    for name in ("sub/deep_reward.py", "sub/json.py", "csv.py", "near_reward.py"):
        (project / name).write_text("def score(completions, **columns): ...")
    for path in map(Path, ("sub/deep_reward.py", "near_reward.py", "near_reward.py")):
        _, [rewards] = translate(f"grpo --reward {path}:score")
        folder = str(project / path.parent)
        assert rewards.value == [{"kind": "function", "function": f"{path.stem}.score", "folder": folder}]
    for word, text in {
        "sub/json.py:a": "rename",
        "csv.py:a": "rename",
        "sub/no.py:a": "file does not exist",
        "near_reward.py": "FUNCTION",
    }.items():
        with pytest.raises(ConfigError, match=text):
            translate(f"grpo --reward {word}")


def test_the_folder_of_an_output_file_is_checked_before_the_run(project, monkeypatch):
    monkeypatch.setenv("HERE", str(project))
    assert "already exists" in invoke("plan own.yaml --data a.jsonl -o $HERE/a.jsonl", 1)
    assert "not a folder" in invoke("plan own.yaml --data a.jsonl -o a.jsonl/all.jsonl", 1)


@pytest.mark.parametrize(
    "typed", ["sft --packing=false", "sft --data a.jsonl:4,b.jsonl:1", "own-model --epochs 2"]
)
@pytest.mark.usefixtures("project")
def test_error_suggests_no_corrected_command_that_would_drop_a_given_option(typed):
    result = CliRunner().invoke(app, ["plan", *typed.split()])
    assert "fix:" in result.output
    assert "try `" not in result.output


def test_tasks_list_flag_of_lm_eval_points_to_evaluate_tasks_command():
    with pytest.raises(ConfigError, match="to list the tasks: tokenmill evaluate tasks"):
        load("sft --tasks list")


@pytest.mark.usefixtures("project")
def test_export_to_ollama_url_suggests_format_ollama_flag():
    assert "--format ollama; then: ollama create mine" in invoke("export a ollama://mine", 1)


@pytest.mark.usefixtures("project")
def test_python_api_refuses_cli_only_shorthands_and_names_the_replacement():
    with pytest.raises(ConfigError, match="gpu_type='a100'"):
        tokenmill.plan("sft", "run", gres="gpu:a100:4")
    with pytest.raises(ConfigError, match="write sft --lora"):
        tokenmill.plan("lora", "run", data="a")


@pytest.mark.not_quick
@pytest.mark.parametrize("recipe", ["sft", "dpo", "reward-model", "verifiable-rewards"])
def test_eval_steps_flag_disables_default_heldout_points(recipe):
    name, overrides = translate(f"{recipe} --eval-steps 10")

    def find_points(*changes):
        loaded = load_recipe(name, changes, need_inputs=False)
        return [job.config.get("heldout_points", 10) for job in loaded.jobs if job.kind.is_tuning]

    assert find_points(*overrides) == [0]
    assert find_points() == [10]
    assert find_points(*overrides, f"jobs.{overrides[0].path[1]}.config.heldout_points=4") == [4]


def test_sft_offers_column_and_system_prompt_flags_and_prints_per_task_resources(capsys):
    shown = invoke("run sft --help")
    assert all(flag in shown for flag in ("--prompt-column", "--completion-column", "--encoding"))
    for flag in ("--system", "--system-prompt"):
        _, [system] = translate(f"sft {flag} Translate.")
        assert (system.path, system.value) == (("jobs", "examples", "config", "system_prompt"), "Translate.")
    print_flag_values(translate("sft --gpus 2 --mem 32G")[1], Output())
    printed = capsys.readouterr().err
    assert "gpus=1 per task" in printed
    assert f"memory_bytes={16 * GIB} per task" in printed


@pytest.mark.parametrize(("recipe", "key"), [("dedup", "ngram"), ("llama-135m", "scheduler")])
def test_config_key_of_custom_job_takes_precedence_over_flag_alias(project, monkeypatch, recipe, key):
    (project / f"own_{key}.py").write_text(ENTRY_WITH_KEY.format(key=key))
    monkeypatch.syspath_prepend(project)
    values = dict(read_values(recipe).mapping)
    values["jobs"] = {**values["jobs"], "mine": {"entry": f"own_{key}.run"}}
    (project / "mine.yaml").write_text(json.dumps(values))
    _, [override] = translate(f"mine.yaml --{key} 3")
    assert override.key == f"jobs.mine.config.{key}"


def test_weighted_data_files_are_refused_with_commands_for_mixture_training(project):
    with pytest.raises(ConfigError, match=r'"a": 0\.7, "b": 0\.3') as caught:
        translate("own-model --data a.jsonl:7 b.jsonl:3")
    commands = caught.value.fix.split("tokenmill run ")[1:]
    assert [translate(line)[0] for line in commands] == ["tokens", "mixture-training"]


def test_suggested_mixture_commands_avoid_existing_file_names(project):
    (project / "weights.json").write_text("{}")
    (project / "runs/sources").mkdir(parents=True)
    with pytest.raises(ConfigError) as caught:
        translate("own-model --data a.jsonl:7 b.jsonl:3")
    names = {word for word in caught.value.fix.split() if word.startswith(("weights", "runs/"))}
    assert {name.partition(":")[0] for name in names} == {"weights-2.json", "runs/sources-2"}


@pytest.mark.parametrize("name", LATER_COMMAND_OPTIONS)
@pytest.mark.not_quick
def test_custom_recipe_flag_takes_precedence_over_newer_command_option_of_same_name(project, name):
    Path("own.yaml").write_text(OWN.replace("name: keep", f"name: {name}"))
    for command, share in [("run own.yaml --data a.jsonl --run-dir kept", 0.5), ("resume kept", 0.25)]:
        invoke(f"{command} --executor local --{name} {share}")
        assert folders_of("kept")["read"].job.config["blocks"][0]["share"] == share
    if name == "recipe":  # the function has always had a parameter of this name
        return
    tokenmill.run("own.yaml", "called", data="a.jsonl", executor="local", quiet=True, **{name: 0.75})
    assert folders_of("called")["read"].job.config["blocks"][0]["share"] == 0.75


def test_requeue_flag_stays_command_option_when_recipe_does_not_declare_it():
    assert "--requeue" in split_words(["dedup", "--requeue"]).own_words


def test_typed_token_limit_of_batch_allows_cut_answers_even_if_it_is_the_default():
    assert "allow_cut_off" not in load("batch").jobs[-1].config
    assert load("batch --max-new-tokens 512").jobs[-1].config["allow_cut_off"]
