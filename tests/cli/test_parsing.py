"""Commands as a newcomer guesses them, paths, and errors of usage. The commands are parsed and not run."""

import functools
import io
import json
import os
import shlex
import sys
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from types import SimpleNamespace

import pytest
from lib.reference.commands import _find_source, _walk_commands
from typer.main import get_command

from tokenmill import storage
from tokenmill.api.arguments import path_text
from tokenmill.cli import COMMANDS, app
from tokenmill.cli.command import TokenmillCommand
from tokenmill.cli.parsing import other_commands, vocabulary
from tokenmill.cli.parsing.path_values import resolve_value

ACCEPTED = [
    ("status", "status"),
    ("status sft", "status runs/sft"),
    ("status runs/sft --watch", "status runs/sft --watch"),
    ("status --run-dir runs/sft", "status runs/sft"),
    ("status runs/sft --job sft", "status runs/sft --job sft"),
    ("status runs/sft --format json", "status runs/sft --json"),
    ("ls", "status"),
    ("squeue", "status"),
    ("sacct runs/sft", "status runs/sft"),
    ("watch runs/sft", "status runs/sft --watch"),
    ("logs runs/sft -f", "logs runs/sft --follow"),
    ("logs sft --follow", "logs runs/sft --follow"),
    ("logs runs/sft --tail 50", "logs runs/sft -n50"),
    ("logs runs/own-model --job train -n 20", "logs runs/own-model train --tail 20"),
    ("tail runs/sft", "logs runs/sft --tail 10"),
    ("cancel runs/own-model --job train", "cancel runs/own-model train"),
    ("scancel runs/sft", "cancel runs/sft"),
    ("stop runs/sft", "cancel runs/sft"),
    ("submit own-model --site mine", "run own-model --site mine --detach"),
    ("sbatch own-model", "run own-model --detach"),
    ("sft --dry-run", "run sft --dry-run"),
    ("dpo --dry_run", "run dpo --dry-run"),
    ("grpo --model Qwen/Qwen3-0.6B", "run verifiable-rewards --model Qwen/Qwen3-0.6B"),
    ("eval runs/sft --tasks hellaswag,arc_easy", "evaluate runs/sft --tasks hellaswag,arc_easy"),
    ("evaluate --model runs/sft --tasks mmlu --num_fewshot 5", "evaluate runs/sft --tasks mmlu --shots 5"),
    (
        "evaluate runs/sft --task gsm8k --limit 10 --output results",
        "evaluate runs/sft --tasks gsm8k --limit 10 --run-dir results",
    ),
    (
        "evaluate runs/sft --site mine --gpus 4 --time 2:00:00 --mem 64G",
        "evaluate runs/sft --site mine -G4 -t 2:00:00 --mem=64G",
    ),
    ("evaluate runs/sft --tasks piqa --device cuda", "evaluate runs/sft --tasks piqa --device cuda"),
    ("generate --model runs/mine --prompt Hello", "generate runs/mine Hello"),
    (
        "generate runs/mine Hello --max-tokens 50 --top_p 0.9",
        "generate runs/mine Hello --max-new-tokens 50 --top-p 0.9",
    ),
    (
        "generate runs/mine Hello --max_new_tokens 50 --seed 1",
        "generate runs/mine Hello --max-new-tokens 50 --seed 1",
    ),
    (
        "generate runs/mine --prompts prompts.txt -o answers.jsonl",
        "generate runs/mine --file prompts.txt --output answers.jsonl",
    ),
    ("chat --model runs/sft --system-prompt Hello", "chat runs/sft --system Hello"),
    (
        "chat runs/sft --temperature 0.2 --max-tokens 200",
        "chat runs/sft --temperature 0.2 --max-new-tokens 200",
    ),
    ("serve --model runs/sft --host 127.0.0.1 --port 8080", "serve runs/sft --port 8080"),
    ("serve runs/sft --max-model-len 4096", "serve runs/sft --context 4096"),
    ("serve runs/sft --tensor-parallel-size 2", "serve runs/sft --tp 2"),
    ("serve runs/sft --quantization int8", "serve runs/sft --weights int8"),
    (
        "serve runs/sft --site mine --gpus 1 --time 4:00:00 --mem 32G",
        "serve runs/sft --site mine -G1 -t 4:00:00 --mem=32G",
    ),
    ("export runs/sft --format gguf -o my-model.gguf", "export runs/sft my-model.gguf --format gguf"),
    ("export --model runs/sft --output my-model --format hf", "export runs/sft my-model --format hf"),
    ("export runs/sft my-model.gguf --quantization q4_k_m", "export runs/sft my-model.gguf --dtype q4_k_m"),
    ("convert runs/sft my-model.gguf", "export runs/sft my-model.gguf"),
    ("push runs/sft me/my-model", "export runs/sft hf://me/my-model"),
    ("tokenize my-texts", "run tokens --data my-texts"),
    ("clean runs/sft", "gc runs/sft"),
    ("ui --port 9000", "ui --port 9000"),
    ("dashboard runs", "ui runs"),
    ("report sft", "report runs/sft"),
]
ANSWERED = [
    ("train --data my-texts", "run own-model --data my-texts"),
    ("evaluate runs/sft --suite high-signal --batch_size 8", "evaluate runs/sft --suite high-signal"),
    ("eval --model hf --model_args pretrained=gpt2 --tasks piqa", "evaluate gpt2 --tasks piqa"),
    (
        "serve runs/sft --served-model-name mine --gpu-memory-utilization 0.8",
        "serve runs/sft --cache-tokens 65536",
    ),
    ("quantize runs/sft", "export runs/sft model.gguf --quantization q8_0"),
    ("merge runs/sft merged", "export runs/sft merged"),
    ("upload me/my-model runs/sft", "export runs/sft hf://me/my-model"),
    ("download HuggingFaceTB/SmolLM2-135M-Instruct", "generate HuggingFaceTB/SmolLM2-135M-Instruct Hello"),
    ("dedup my-texts", "recipes own-model --copy mine.yaml"),
    ("cache", "gc runs --dry-run"),
    ("site --probe", "site mine --probe"),
]
OTHER_NAMES = [
    ("tokens a --offset 2 --limit 5", "tokens a --first 2 --documents 5"),
    ("verify a --job b --ntasks 2 --dry-run", "verify a b --tasks 2 --plan"),
    ("inspect a --per-domain 2", "inspect a --documents 2"),
    ("evaluate leaderboard a -o b", "evaluate leaderboard a --page b"),
    ("evaluate --model a --model b c", "evaluate a b c"),
    ("generate Hello --model a", "generate a Hello"),
    ("generate a --prompt --top_k", "generate a -- --top_k"),
    ("logs --job b a -fn 3", "logs a b --follow --tail 3"),
]


@pytest.fixture(autouse=True)
def only_parsing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCRATCH", "/scratch")
    monkeypatch.delenv("UNSET", raising=False)
    Path("runs/sft").mkdir(parents=True)
    Path("runs/sft/run.json").write_text("{}")
    monkeypatch.setattr(
        TokenmillCommand, "invoke", lambda self, ctx: print(json.dumps({"command": self.name, **ctx.params}))
    )


@functools.cache
def build_root():
    """CliRunner would build all commands anew for each line."""
    return get_command(app)


def invoke(line, code=0):
    with (
        redirect_stdout(io.StringIO()) as out,
        redirect_stderr(io.StringIO()) as err,
        pytest.raises(SystemExit) as ended,
    ):
        build_root().main(shlex.split(line), "tokenmill")
    assert ended.value.code == code, err.getvalue()
    return SimpleNamespace(stdout=out.getvalue(), stderr=err.getvalue())


def parse(line):
    words = other_commands.translate_command(shlex.split(line))
    if words[0] in ("run", "plan", "resume") and {"--model", "--data", "--time"} & set(words):
        return words  # only a recipe can tell what its flags mean
    return json.loads(invoke(line).stdout)


def list_commands():
    return {name: command for name, command in _walk_commands(build_root(), "") if name}


@pytest.mark.parametrize(("guess", "meant"), [*ACCEPTED, *OTHER_NAMES])
def test_a_guess_with_the_same_meaning_is_accepted(guess, meant):
    assert parse(guess) == parse(meant)


@pytest.mark.parametrize(
    ("guess", "answer"),
    [
        *ANSWERED,
        ("chat a --prompt Hello", "generate --chat a --prompt Hello"),
        ("generate a --temprature 1", "generate a --temperature 1"),
        ("generate --nonsense a", "generate a"),
        ("serve --trust-remote-code a --api-key secret", "serve a --api-key-file api_key"),
        ("download a/b --repo-type dataset", "fetch hf://datasets/a/b data"),
        ("logs --job train", "logs runs/sft --follow"),
    ],
)
def test_another_guess_is_answered_with_a_whole_command(guess, answer):
    assert f"`tokenmill {answer}`" in invoke(guess, 2).stderr
    parse(answer)


@pytest.mark.not_quick
def test_every_example_and_every_advice_parses():
    assert vocabulary.EXAMPLES.keys() == list_commands().keys()
    for name, example in vocabulary.EXAMPLES.items():
        assert f"tokenmill {example}\n" in invoke(f"{name} -h").stdout
        parse(example)
    lines = [names.split()[0] for names in other_commands._ADVICE if names != "version"]
    for (commands, options), advice in vocabulary.OPTION_ADVICE.items():
        for name in commands.split():
            arguments = "a b" if name == "export" and advice.is_flag else "a"
            lines.append(f"{name} {arguments} {options.split()[-1]} {'' if advice.is_flag else 2}")
    for line in lines:
        parse(invoke(line, 2).stderr.split("Try `tokenmill ")[1].split("`")[0])
    assert COMMANDS.keys().isdisjoint(
        name for names in other_commands.SAME_COMMANDS.values() for name in names
    )


@pytest.mark.not_quick
def test_all_that_completes_as_a_path_is_expanded():
    for name, command in list_commands().items():
        for each in command.params:
            if _find_source(name, each) in ("path", "run", "recipe", "site", "hardware", "scenario"):
                assert resolve_value(each, "~/a") == os.path.expanduser("~/a"), (name, each.name)


def test_paths_are_expanded_and_texts_are_not():
    home = os.path.expanduser("~")
    found = parse("generate ~/m ~/a $SCRATCH/b --stop=~ --output=$SCRATCH/c")
    assert [found["model"], found["output_file"]] == [f"{home}/m", "/scratch/c"]
    assert [*found["prompts"], *found["stop"]] == ["~/a", "$SCRATCH/b", "~"]
    found = parse("evaluate a=~/m b=sft s3://b/$SCRATCH --tasks piqa,~/t")
    assert found["models"] == [f"a={home}/m", "b=runs/sft", "s3://b/$SCRATCH"]
    assert found["tasks"] == [f"piqa,{home}/t"]
    assert path_text("${SCRATCH}2/~$a", "run_dir") == "/scratch2/~$a"


@pytest.mark.parametrize(("folder", "message"), [("$UNSET", "is not set"), ("~no-such-user", "unknown user")])
def test_what_cannot_be_expanded_is_refused_unless_it_exists(folder, message):
    assert message in invoke(f"run a --run-dir={folder}/a", 1).stderr
    Path(folder).mkdir()
    assert Path(parse(f"run a --run-dir={folder}/a")["run_dir"]).parent.samefile(folder)


def test_a_tilde_in_a_recipe_makes_no_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    storage.write_atomic("~/out/a", b"a")
    assert storage.read_bytes("~/out/a") == Path("home/out/a").read_bytes()
    assert not Path("~").exists()


def test_a_name_means_a_run_only_where_it_can_mean_nothing_else():
    assert parse("run sft --run-dir sft").items() >= {"recipe": "sft", "run_dir": "sft"}.items()
    assert parse("evaluate sft --endpoint URL")["models"] == ["sft"]
    assert parse("export sft sft").items() >= {"model": "runs/sft", "folder": "sft"}.items()
    Path("sft").mkdir()
    assert parse("gc sft")["run_dir"] == "sft"


def test_a_second_value_is_not_dropped_in_silence():
    assert "--tp is given more than once" in invoke("serve a --tp 2 --tensor_parallel_size=4").stderr
    assert "--chat is given more than once" in invoke("evaluate a --chat --no-chat").stderr
    assert not invoke("generate a --seed 1 --seed=1 --stop a --stop b").stderr
    assert "given twice" in invoke("chat --model a --model b", 2).stderr
    assert "extra argument" in invoke("chat a --model b", 2).stderr


def test_frozen_code_gets_the_spellings_of_earlier_releases(monkeypatch):
    line = "resume sft --keep_old_inputs"
    monkeypatch.setattr(sys, "argv", ["tokenmill", *line.split()])
    invoke(line)
    assert sys.argv[1:] == ["resume", "runs/sft", "--keep-old-inputs"]


@pytest.mark.parametrize("line", ["nonsense --json", "logs --format json", "logs a --tail x --json"])
def test_wrong_usage_is_json_too(line):
    done = invoke(line, 2)
    assert json.loads(done.stdout)["error"]["what"] in done.stderr
