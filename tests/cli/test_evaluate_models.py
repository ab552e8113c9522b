"""``tokenmill evaluate MODEL``, and the section ``benchmarks`` of a recipe."""

import asyncio
import csv
import html
import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from chat_models import TEMPLATES
from tools.lib.hub_benchmarks import publish_benchmark
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.api.evaluation_results import ranked_models
from tokenmill.cli import app
from tokenmill.errors import ConfigError, MissingExtraError
from tokenmill.evaluation.grading import sandbox
from tokenmill.evaluation.harness.catalog import task_names
from tokenmill.evaluation.tasks.suites import SUITES

PIQA = [{"goal": f"Open door {n}", "sol1": "Push it", "sol2": f"Eat {n}", "label": n % 2} for n in range(6)]
GSM8K = [{"question": f"{n} + 1?", "answer": f"#### {n + 1}"} for n in range(6)]


def invoke(*words, code=0):
    done = CliRunner().invoke(app, list(map(str, words)))
    assert done.exit_code == code, done.output
    assert "unexpected" not in done.output
    return done


def evaluate(*words):
    return invoke("evaluate", *words, "--executor", "local").stdout


@pytest.fixture(scope="module")
def models(trained_model, tmp_path_factory):
    """A checkpoint with its tokenizer beside it, and Hugging Face folders without and with a template."""
    folder = tmp_path_factory.mktemp("models")
    shutil.copytree(Path(trained_model.checkpoint[0].url).parent, folder / "own/step")
    (folder / "own/tokenizer").mkdir()
    shutil.copy(trained_model.tokenizer[0].url, folder / "own/tokenizer")
    invoke("export", folder / "own/step", folder / "plain")
    shutil.copytree(folder / "plain", folder / "chat")
    (folder / "chat/chat_template.jinja").write_text(TEMPLATES["plain"])
    return folder


@pytest.fixture(autouse=True)
def here(models, hub, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache/hub"))
    shutil.copytree(models, tmp_path, dirs_exist_ok=True)
    publish_benchmark(hub, "piqa", PIQA, PIQA[::-1])
    publish_benchmark(hub, "gsm8k", GSM8K, GSM8K[::-1])


def test_evaluate_prints_scores_of_two_models_side_by_side_and_reuses_finished_jobs(monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "120")  # a narrower terminal gets the table in two blocks
    words = ["own/step", "same=plain", "--tasks", "piqa,gsm8k", "--shots", 0, "--limit", 4]
    words += ["--max-new-tokens", 2, "--samples", 2]
    printed = evaluate(*words)
    lines = {line.split()[0]: line for line in printed.splitlines() if line}
    assert lines["benchmark"].split()[4:] == ["step", "same", "same", "vs", "step"]
    assert lines["piqa"].count("±") == lines["mean"].count("±") == 2
    assert "8 truncated" in evaluate(*words, "--details")
    assert "pass at 2" in lines["gsm8k"]
    assert "Raise --max-new-tokens" in " ".join(printed.split())
    page = Path(lines["page:"].split()[1])
    assert page == Path("runs/step-same-piqa-gsm8k/scores.html")
    assert "Scores by benchmark" in page.read_text()

    logs = sorted(Path("runs").rglob("*.log"))
    [row] = [row for row in json.loads(evaluate(*words, "--json"))["rows"] if row["benchmark"] == "piqa"]
    assert (row["num_items"], row["scores"]["step"]) == (4, row["scores"]["same"])
    assert sorted(Path("runs").rglob("*.log")) == logs != []
    ranked = invoke("evaluate", "leaderboard", "runs/step-same-piqa-gsm8k", "--quiet").stdout
    assert ranked.split() == ["same", "step"]


def test_code_benchmark_without_sandbox_confinement_fails_unless_an_isolation_is_named(
    hub, monkeypatch
) -> None:
    def run(self, isolation, program):
        if isolation == "limits":
            return sandbox.ProgramResult(outcome="passed", isolation=isolation)
        return sandbox.ProgramResult(outcome="refused", error="[Errno 1] denied", isolation=isolation)

    monkeypatch.setattr(sandbox.Sandbox, "_run", run)
    monkeypatch.setattr(sandbox, "_chosen", {})
    row = {"task_id": "0", "prompt": "f = 1", "canonical_solution": "", "test": "", "entry_point": "f"}
    publish_benchmark(hub, "humaneval", [row], [row])
    words = ["evaluate", "plain", "--tasks", "humaneval", "--allow-code", "--max-new-tokens", 2]
    words += ["--executor", "local"]
    assert "cannot be run in the sandbox" in invoke(*words, code=1).stderr
    invoke(*words, "--isolation", "limits")


def test_evaluate_scores_a_model_again_only_when_its_weights_change() -> None:
    words = ["evaluate", "plain", "--tasks", "piqa", "--shots", 0, "--limit", 2, "--executor", "local"]
    assert f"weights of plain: {Path.cwd()}/plain" in invoke(*words).stderr
    Path("plain/notes.md").write_text("A note.")
    shutil.copy("chat/model.safetensors", "plain")
    assert "changed" not in invoke(*words).stderr
    weights = Path("plain/model.safetensors")
    weights.write_bytes(weights.read_bytes()[:-8] + bytes(8))
    assert "inputs.model-plain has changed" in invoke(*words).stderr
    assert len(list(Path("runs/plain-piqa/jobs").glob("import-*"))) == 2


@pytest.mark.parametrize("name", ["model.safetensors", "pytorch_model.bin", "tokenizer.json", "model.gguf"])
def test_git_lfs_pointer_in_a_model_folder_gives_a_git_lfs_pull_hint(name) -> None:
    if name != "tokenizer.json":
        Path("plain/model.safetensors").unlink()
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'a' * 64}\nsize 12345\n"
    Path("plain", name).write_text(pointer)
    assert "plain && git lfs install && git lfs pull" in invoke("generate", "plain", "Hi", code=1).stderr


def test_chat_uses_sampling_settings_of_generation_config_unless_an_option_is_given() -> None:
    def answer(*options):
        done = CliRunner().invoke(app, ["chat", "chat", "--max-new-tokens=8", *options], input="the cat\n")
        assert done.exit_code == 0, done.output
        return done

    greedy = answer().stdout
    hot = answer("--temperature=9").stdout
    path = Path("chat/generation_config.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"temperature": 9, "top_p": 7, "min_p": 1}))
    own = answer()
    assert answer("--min-p=0").stdout == hot != greedy == own.stdout
    assert answer("--min-p=0", "--temperature=0").stdout == greedy
    assert "temperature 9.0, min_p 1.0; ignored as unsupported or invalid: top_p 7" in own.stderr


def test_generate_reports_truncated_answers_and_how_to_get_another_sample() -> None:
    asked = ("generate", "plain", "the", "--max-new-tokens=3")
    greedy = invoke(*asked)
    assert "[truncated at --max-new-tokens 3;" in greedy.stderr
    assert greedy.stderr.endswith("for a sample: --temperature 0.8\n")
    quiet = invoke(*asked, "--quiet")
    assert (quiet.stdout, "sample" in quiet.stderr) == (greedy.stdout, False)
    first = invoke(*asked, "--temperature=9")
    assert invoke(*asked, "--temperature=9", *first.stderr.split()[-2:]).stdout != first.stdout
    assert "[2 of 2 answers (no. 1, 2) truncated" in invoke(*asked, "the", "--json").stderr
    assert "[truncated" not in invoke(*asked, "--stop", greedy.stdout[0]).stderr
    for model in ("plain", "chat"):
        empty = invoke("generate", model, "the", "--max-new-tokens=3", "--stop", greedy.stdout[0])
        assert ("add --chat" in empty.stderr) == (model == "chat")


def test_hub_model_can_be_evaluated_offline_after_its_first_download(hub, monkeypatch) -> None:
    files = {path.name: path.read_bytes() for path in Path("plain").iterdir()}
    hub.commit("team/small", files | {"onnx/model.onnx": b"x", "pytorch_model.bin": b"x"})
    first = evaluate("team/small", "--tasks", "piqa")
    assert not [one for one in hub.requests if one.path.endswith((".onnx", ".bin"))]
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    hub.requests.clear()
    assert evaluate("team/small", "--tasks", "piqa") == first
    assert (hub.requests, len(list(Path("runs").glob("*/jobs/import-*")))) == ([], 1)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("plain --suite instuct", "did you mean 'instruct'"),
        ("plain --suite piqa", "--tasks piqa"),
        ("plain --tasks base", "--suite base"),
        ("plain --tasks helaswag", "did you mean 'hellaswag'"),
        ("plain --tasks ifeval", "pip install 'tokenmill[harness]'"),
        ("plain --skip pika", "did you mean 'piqa'"),
        ("plain --suite base", "--allow-code, or skip it: --skip humaneval_plus,mbpp_plus"),
        ("chat plain --suite instruct --allow-code --max-new-tokens 8", "no chat template, which the suite"),
        ("chat --suite reasoning", "32,768 tokens got: 64 fix: --max-new-tokens 32"),
        (
            "plain --suite long-context",
            "--lengths 64, or test it beyond its trained context: --context 32768",
        ),
        ("plain --tasks piqa --shots 4", "too short for piqa"),
        ("plain --tasks gsm8k --samples 2 --temperature 0", "--samples 1, or --temperature 0.6"),
        ("plain --limit -1", "out of range"),
        ("plain --lengths 4k", "not a number of tokens"),
        ("plain --device cuda", "no GPU is visible"),
        ("plain --tasks perplexity", "--data corpus.jsonl"),
        ("plain --out scores.xlsx", "fix: --out results.json"),
        ("plain --output plain/config.json", "data that would be lost"),
        ("plain plain", "NAME=MODEL"),
        ("./nothing", "no model was found"),
        ("own/tokenizer", "no model was found"),
        ("plain --tasks piqa --set jobs.evaluate.resources.cpus=2", "did you mean 'evaluate-plain'"),
    ],
)
def test_evaluate_rejects_bad_input_before_starting_any_job(words, expected, monkeypatch) -> None:
    def missing(_):
        raise MissingExtraError.of("lm-eval", "harness", "tasks")

    monkeypatch.setattr("tokenmill.recipes.benchmarks.task_names", missing)
    assert expected in " ".join(invoke("evaluate", *words.split(), code=1).output.split())
    assert not Path("runs").exists()


def test_mistyped_evaluate_subcommand_is_not_looked_up_as_a_hub_model(hub) -> None:
    assert "Did you mean 'leaderboard'" in invoke("evaluate", "leaderbord", "runs/a", code=2).output
    assert not hub.requests
    shown = invoke("evaluate", "--help").output
    assert all(word in shown for word in ("MODEL...", "--suite", "leaderboard", "evaluate compare"))
    assert invoke("evaluate", "-h").output == shown


def test_evaluate_dry_run_requests_the_gpu_partition_unless_device_is_cpu() -> None:
    words = ["--tasks", "piqa", "--shots", 4, "--truncate", "plain", "--dry-run"]
    words += ["--executor", "slurm", "--site", "example"]
    assert "--partition=gpu" in invoke("evaluate", *words).output
    assert "--partition=gpu" not in invoke("evaluate", *words, "--device", "cpu").output
    assert not Path("runs").exists()


def test_evaluate_and_serve_accept_gpus_time_and_mem_in_sbatch_units() -> None:
    words = ["plain", "--executor", "slurm", "--site", "example", "--dry-run"]
    words += ["--gpus", 2, "--time", "1:30:00", "--mem", "20G"]
    scoring = invoke("evaluate", *words, "--tasks", "piqa").output
    serving = invoke("serve", *words).output
    assert "--array=0-1" in scoring
    assert "--gpus-per-task=2" in serving
    for script in (scoring, serving):
        assert script.count("--time=90\n") == 1
        assert "--cpus-per-task=4" in script
        assert "--mem-per-cpu=5120M" in script
    assert "contradict" in invoke("evaluate", *words, "--device", "cpu", code=1).output
    assert "--gpus 2 --tp 4" in invoke("serve", *words, "--tp", 4, code=1).output
    assert "add --site" in invoke("serve", "plain", "--time", 5, code=1).output


def test_generate_respects_max_model_len_and_never_overwrites_its_output_file() -> None:
    words = ["generate", "--model", "plain", "--prompt", "a", "--max-model-len", 4, "-o", "out/a.jsonl"]
    done = invoke(*words)
    assert "context of 4 tokens" in done.stderr
    assert json.loads(Path("out/a.jsonl").read_text())["text"] + "\n" == done.stdout
    assert "already exists" in invoke(*words, code=1).stderr


def test_sft_recipe_with_benchmarks_scores_the_model_before_and_after_training() -> None:
    Path("rows.jsonl").write_text("".join(json.dumps({"prompt": c, "completion": c}) + "\n" for c in "abcd"))
    settings = [
        "inputs+={model: plain, conversations: rows.jsonl}",
        "jobs.examples.config+={chat_template: plain, max_tokens: 64}",
        "jobs.sft.config+={num_steps: 1, batch_size: 2, heldout_examples: 0}",
        "benchmarks+={tasks: [piqa], chat: true, limit: 2}",
        "jobs.evaluate-after.config.max_heldout_documents=1",
    ]
    done = invoke("run", "sft", "--run-dir", "sft", "--executor", "local", *(f"--set={s}" for s in settings))
    head = done.stdout.partition("Scores by benchmark\n")[2].splitlines()[0]
    assert head.split()[-5:] == ["before", "after", "after", "vs", "before"]
    assert "Multiple choice" not in done.stdout
    plan = json.loads(evaluate("sft", "--tasks", "piqa", "--chat", "--dry-run", "--json"))
    assert [job["name"] for job in plan["jobs"]] == ["evaluate-sft", "results-sft", "leaderboard"]


@pytest.mark.parametrize(
    ("recipe", "suite", "trainer"),
    [
        ("dpo", "instruct", "dpo"),
        ("rlhf", "instruct", "policy"),
        ("distill", "multilingual", "policy"),
        ("tool-use", "base", "policy"),
        ("verifiable-rewards", "reasoning", "policy"),
        ("long-context", "long-context", "train"),
    ],
)
def test_recipes_add_benchmark_jobs_only_when_a_suite_is_requested(recipe, suite, trainer) -> None:
    assert "leaderboard" not in [job.name for job in recipes.load_recipe(recipe, need_inputs=False).jobs]
    settings = [f"benchmarks+={{suite: {suite}, allow_code: true}}", f"jobs.{trainer}.resources.gpus=1"]
    jobs = {job.name: job for job in recipes.load_recipe(recipe, settings, need_inputs=False).jobs}
    after = jobs["lm-eval-after-answers"]
    assert (after.inputs["checkpoint"], after.resources.gpus) == (f"{trainer}.checkpoint", 1)
    ports = sorted(source.partition(".")[2] for source in jobs["leaderboard"].inputs.values())
    assert ports == sorted(["details", "results"] * (4 if SUITES[suite].asks else 2))


def test_long_context_recipe_evaluates_with_the_models_tokenizer_at_the_longer_length(trained_model) -> None:
    tokens = trained_model.heldout[0].url
    settings = [f"inputs+={{tokens: {tokens}, heldout: {tokens}}}", "benchmarks+={tasks: [piqa], shots: 4}"]
    recipe = recipes.load_recipe("long-context", [*settings, "inputs.checkpoint=plain"])
    [before] = [job for job in recipe.jobs if job.name == "evaluate-before"]
    assert before.inputs["tokenizer"] == "import-checkpoint.tokenizer"
    assert before.config["engine"]["seq_len"] == 32_768
    with pytest.raises(ConfigError, match=r"--set inputs\.tokenizer=PATH"):
        recipes.load_recipe("long-context", [*settings, "inputs.checkpoint=own/step"])


@pytest.mark.slow
def test_lm_eval_harness_tasks_can_be_evaluated_together_with_built_in_tasks(monkeypatch) -> None:
    pytest.importorskip("lm_eval")
    known = task_names()
    assert not [name for suite in SUITES.values() for name in suite.harness if name not in known]
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", Path("datasets").absolute())
    monkeypatch.setattr("datasets.config.HF_UPDATE_DOWNLOAD_COUNTS", False)
    Path("more").mkdir()
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in PIQA))
    data = {"dataset_path": "json", "dataset_kwargs": {"data_files": {"test": "rows.jsonl"}}}
    choices = {"output_type": "multiple_choice", "doc_to_choice": ["a", "b"], "doc_to_target": "label"}
    for name, values in {
        "doors": {**choices, "doc_to_text": "goal"},
        "long_doors": {**choices, "doc_to_text": "{{goal * 20}}"},
        "texts": {"output_type": "loglikelihood_rolling", "doc_to_text": "", "doc_to_target": "goal"},
    }.items():
        Path(f"more/{name}.yaml").write_text(json.dumps({"task": name, "test_split": "test"} | data | values))
    rows = json.loads(evaluate("plain", "--tasks", "doors,piqa", "--include", "more", "--json"))["rows"]
    assert [(row["benchmark"], row["metric"]) for row in rows] == [
        ("doors", "accuracy_per_character"),
        ("doors", "accuracy_raw"),
        ("piqa", "accuracy_per_character"),
        ("mean", ""),
    ]
    assert "lower is better" in evaluate("plain", "--tasks", "texts", "--include", "more")
    refused = invoke("evaluate", "plain", "--tasks", "long_doors", "--include", "more", code=1).output
    assert "too short for long_doors" in refused


@pytest.mark.slow
def test_lm_eval_task_yaml_gives_the_same_scores_as_lm_eval(monkeypatch) -> None:
    lm_eval = pytest.importorskip("lm_eval")
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", Path("datasets").absolute())
    monkeypatch.setattr("datasets.config.HF_UPDATE_DOWNLOAD_COUNTS", False)

    # Write a task of lm-eval with an included file and a function, and a group that holds the task.
    rows = [{**row, "sol1": "the cat sat"[: 3 + n]} for n, row in enumerate(PIQA)]
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    Path("door_utils.py").write_text("def choose(row):\n    return [row['sol1'], row['sol2']]\n")
    Path("common.yaml").write_text(
        "dataset_path: json\ndataset_kwargs: {data_files: {test: rows.jsonl}}\ntest_split: test\n"
        "output_type: multiple_choice\ndoc_to_text: goal\ndoc_to_target: label\n"
    )
    Path("a.yaml").write_text(
        "include: common.yaml\ntask: doors\ndoc_to_choice: !function door_utils.choose\n"
    )
    Path("group.yaml").write_text("group: house\ntask: [doors]\naggregate_metric_list: [{metric: acc}]\n")

    def score(tasks):
        evaluate("plain", "--tasks", tasks, "--run-dir", "scores")
        return ranked_models("scores")["plain"]

    # Both accuracies equal those of lm-eval itself.
    ours = score("a.yaml")["tasks"]["doors"]["metrics"]
    model_args = {"pretrained": "plain", "dtype": "float32"}
    theirs = lm_eval.simple_evaluate("hf", model_args, tasks=["a.yaml"], device="cpu")["results"]["doors"]
    assert ours["accuracy_raw"]["value"] == pytest.approx(theirs["acc,none"])
    assert ours["accuracy_per_character"]["value"] == pytest.approx(theirs["acc_norm,none"])

    # An unrelated file in the folder repeats no job, but changed rows are scored again.
    jobs = sorted(Path("scores/jobs").iterdir())
    Path("notes.txt").write_text("The other files of the folder are no part of the task.")
    score("a.yaml")
    assert sorted(Path("scores/jobs").iterdir()) == jobs
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows[:4]))
    assert score("a.yaml")["tasks"]["doors"]["num_items"] == 4
    assert score("group.yaml")["groups"]["house"]["members"] == ["doors"]

    # A task without a name, a broken template and a missing data file are each explained.
    Path("nameless.yaml").write_text("include: common.yaml\n")
    assert "has no task name" in invoke("evaluate", "plain", "--tasks", "nameless.yaml", code=1).output
    Path("wrong.yaml").write_text("include: a.yaml\ndoc_to_text: '{{ nothing }}'\n")
    assert "'nothing' is undefined" in invoke("evaluate", "plain", "--tasks", "wrong.yaml", code=1).output
    Path("rows.jsonl").unlink()
    assert "data file is missing" in invoke("evaluate", "plain", "--tasks", "a.yaml", code=1).output


def test_errors_in_the_benchmarks_section_of_a_recipe_name_the_config_keys() -> None:
    with pytest.raises(ConfigError, match=r"--set benchmarks\.allow_code=true, or skip it: --set 'bench"):
        recipes.load_recipe("sft", ["benchmarks.suite=instruct"], need_inputs=False)
    with pytest.raises(ConfigError, match="did you mean 'suite'"):
        recipes.load_recipe("sft", ["benchmarks.suit=instruct"], need_inputs=False)
    with pytest.raises(ConfigError, match="no section benchmarks"):
        recipes.load_recipe("tokens", ["benchmarks.suite=base"], need_inputs=False)


@pytest.mark.not_quick
def test_perplexity_of_user_documents_is_written_to_the_output_file() -> None:
    texts = ["Open the door. " * 40, "Push it."]  # the first is longer than the context
    Path("notes").mkdir()
    for number, text in enumerate(texts):
        Path(f"notes/{number}.txt").write_text(text.strip())
    Path("corpus.jsonl").write_text("".join(json.dumps({"body": text.strip()}) + "\n" for text in texts))
    words = ["plain", "--data", "corpus.jsonl", "--tasks", "perplexity", "--text-column", "body"]
    for _ in range(2):
        assert "in percent" not in evaluate(*words, "--dtype", "fp32", "--output", "scores.json")
    bits, row = json.loads(Path("scores.json").read_text())
    assert (bits["metric"], bits["num_items"]) == ("bits_per_byte", 2)
    assert (row["benchmark"], row["metric"]) == ("corpus_text", "perplexity")
    evaluate("plain", "--tasks", "notes/,piqa", "--shots", 0, "--limit", 2, "-o", "scores.csv")
    _, documents, piqa = csv.DictReader(Path("scores.csv").read_text().splitlines())
    assert float(documents["value"]) == pytest.approx(row["value"], rel=1e-4)
    assert piqa["benchmark"] == "piqa"


@pytest.mark.parametrize(
    "line",
    [
        "export plain out --quantize q8_0",
        "export plain out --outtype nonsense",
        "generate plain a --quant nonsense",
        "generate plain a --temp -1",
        "evaluate plain --task base",
        "serve plain --cpus-per-task 3",
    ],
)
def test_an_error_names_the_option_as_it_was_typed(line) -> None:
    assert f"where: {line.split()[-2]}\n" in invoke(*line.split(), code=1).stderr


def test_generate_adds_the_system_flag_as_a_system_message() -> None:
    Path("chat/chat_template.jinja").write_text("{% for m in messages %}{{ m.content }}{% endfor %}")
    [answer] = json.loads(invoke("generate", "chat", "a", "--system", "b", "-n", 1, "--json").stdout)
    assert answer["prompt"] == [{"role": "system", "content": "b"}, {"role": "user", "content": "a"}]


@pytest.mark.not_quick
def test_serve_takes_served_model_name_and_api_key_from_the_command_line(monkeypatch) -> None:
    async def ask(application):
        transport = httpx.ASGITransport(application)
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            assert (await client.get("/v1/models")).status_code == 401
            listed = await client.get("/v1/models", headers={"Authorization": "Bearer sesame"})
            print(listed.json()["data"][0]["id"])

    monkeypatch.setattr("tokenmill.cli.serve._run", lambda _, served, *rest: asyncio.run(ask(served)))
    words = ["serve", "plain", "--port", 0, "--served-model-name", "mine", "--api-key"]
    done = invoke(*words, "sesame\r")  # as from $(cat FILE) with the line ends of Windows
    assert done.stdout == "mine\n"
    assert "other users" in done.stderr
    refused = invoke(*words, "sesame", "--site", "example", "--dry-run", code=1)
    assert "--api-key-file" in refused.stderr
    assert "sesame" not in done.output + refused.output
    assert "is empty" in invoke(*words, "", code=1).stderr
    assert "two API keys" in invoke(*words, "sesame", "--api-key-file", "key", code=1).stderr


def test_metrics_command_outputs_the_union_of_the_columns_of_all_steps(monkeypatch) -> None:
    rows = [{"job": "sft", "step": 1, "loss": 2.5}, {"job": "sft", "step": 2, "heldout_loss": 2.0}]
    monkeypatch.setattr("tokenmill.cli.report.Run", lambda _: SimpleNamespace(metrics=lambda: rows))
    assert invoke("metrics", "a", "--csv").stdout == "job,step,loss,heldout_loss\nsft,1,2.5,\nsft,2,,2.0\n"
    assert "2.5" in invoke("loss", "a").stdout
    invoke("metrics", "a", "-o", "steps.json")
    assert json.loads(Path("steps.json").read_text()) == rows


@pytest.mark.not_quick
def test_perplexity_documents_may_be_named_like_splits_or_benchmarks() -> None:
    for name in ("notes/a/test.jsonl", "notes/b/test.jsonl", "notes/piqa-ideas.jsonl"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text('{"text": "Push it."}\n')
    words = ["evaluate", "plain", "--tasks", "perplexity,notes/", "--dry-run"]
    invoke(*words)
    Path("notes/other.jsonl").write_text('{"number": 1}\n')
    assert "notes/other.jsonl" in invoke(*words, code=1).stderr


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("tasks", "has_note"),
    [
        ("rows.jsonl", True),
        ("piqa --chat --shots 0", True),
        ("rows.jsonl --system Hi", False),
        ("own.jsonl", False),
    ],
)
def test_evaluate_notes_a_default_system_prompt_that_only_one_chat_template_adds(tasks, has_note) -> None:
    default = "{% if messages[0].role != 'system' %}System: Be kind.\n{% endif %}"
    turns = "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}"
    Path("chat/chat_template.jinja").write_text(default + turns)
    Path("plain/chat_template.jinja").write_text(
        "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}{% endfor %}"
    )
    row = {"prompt": "a", "completion": "b"}
    Path("rows.jsonl").write_text(json.dumps(row))
    Path("own.jsonl").write_text(json.dumps(row | {"system": "Sort."}))
    printed = evaluate("chat", "plain", "--tasks", *tasks.split(), "--max-new-tokens", 1, "--run-dir", "run")
    for text in (" ".join(printed.split()), html.unescape(Path("run/scores.html").read_text())):
        assert ("prompts differ" in text) == has_note
        assert ('chat gets "Be kind.", and plain gets none' in text) == has_note
