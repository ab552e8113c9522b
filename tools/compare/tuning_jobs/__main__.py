"""Do six whole fine-tuning jobs with the guide's commands, and check each result with transformers or PEFT.

    python -m tools.compare.tuning_jobs
    python -m tools.compare.tuning_jobs --only tool_calls --folder /tmp/jobs  # keeps runs and commands.log

Each command is read from its page, and is printed as it is written and as it is run: with the job's files and
options, and with a schedule for a tiny random model. Nothing is downloaded.
"""

import contextlib
import json
import os
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import httpx
import openpyxl
from PIL import Image
from tools.compare.lifecycle.commands import import_shared_modules
from tools.compare.tuning_jobs.commands import CommandError, from_guide, run, serve
from tools.compare.tuning_jobs.models import (
    MAX_NEW_TOKENS,
    SYSTEM,
    TEST,
    TRAIN,
    Conversation,
    Peer,
    make_calls,
    make_chats,
    torch,
    transformers,
    write_base,
    write_rows,
)
from tools.lib.manual_commands import read_files
from tools.lib.program import ROOT, Row, exit_on_sigterm, new_parser, new_row, report, work_folder

import tokenmill

SCHEDULE = ("--lr 3e-3", "--steps 80", "--batch-size 8")
SHORT = ("--lr 3e-3", "--steps 4", "--batch-size 8")
SAMPLING = ("--batch-size 32", "--num-generations 4", "--max-new-tokens 4")
LIMIT = f"--max-new-tokens {MAX_NEW_TOKENS}"
MAX_ROUNDING = 1e-4
"""Of a log-probability in float32, in nats."""
MIN_CHANGE = 100 * MAX_ROUNDING
MIN_RIGHT_SHARE = 0.75  # the most frequent answer gets about a half


def export(model: str, folder: str) -> Peer:
    """Export a model, and load it with transformers."""
    run(from_guide("serve", "export .* exported-model", names={"runs/sft": model, "exported-model": folder}))
    return Peer(folder)


def add_adapter(peer: Peer, name: str) -> Row:
    """Merge a run's adapter with PEFT; the row shows that its loss would be noticed."""
    names = {"runs/lora": f"runs/{name}", "my-adapter": f"{name}-adapter"}
    run(from_guide("fine-tune", "export .*--format adapter", names=names))
    before = peer.score_first_tokens()
    peer.merge(f"{name}-adapter")
    change = float((peer.score_first_tokens() - before).abs().max())
    return new_row(f"the adapter of runs/{name} changes the model", change, "nats", 3, at_least=MIN_CHANGE)


def evaluate(model: str, rows: str, folder: str, *options: str) -> dict[str, Any]:
    """Evaluate a model, and return the tasks of the results."""
    names = {"before=base ": "", "runs/support": model, "test.csv": rows}
    run(from_guide("first-fine-tuning", "evaluate", LIMIT, f"-o {folder}", *options, names=names))
    return read_tasks(folder)


def read_tasks(folder: str) -> dict[str, Any]:
    """Return the tasks in the results of a run that has evaluated one model."""
    [path] = Path(folder).glob("latest/results-*/results/results.*.json")
    return dict(json.loads(path.read_text())["tasks"])


def ask(address: str, rows: Sequence[Conversation]) -> list[Any]:
    """Return a server's greedy responses."""
    options = {"temperature": 0, "max_tokens": MAX_NEW_TOKENS}
    bodies = [{**row, "messages": row["messages"][:-1], **options} for row in rows]
    with httpx.Client(base_url=address, trust_env=False, timeout=600) as client:
        return [client.post("chat/completions", json=body).raise_for_status().json() for body in bodies]


def ask_served(model: str, rows: Sequence[Conversation]) -> list[str]:
    """Serve a model, and return its answers."""
    with serve(model) as address:
        return [each["choices"][0]["message"]["content"] for each in ask(address, rows)]


def compare_models(work: str, one: Peer, other: Peer) -> Row:
    """Return a row for the largest difference of two models that should be equal."""
    distance = float((one.score_first_tokens() - other.score_first_tokens()).abs().max())
    return new_row(work, distance, "nats", 7, at_most=MAX_ROUNDING)


def compare_lists(work: str, ours: Sequence[Any], theirs: Sequence[Any]) -> Row:
    """Return a row that counts the equal values."""
    count = sum(one == other for one, other in zip(ours, theirs, strict=False))
    return new_row(work, count, f"equal of {len(theirs)}", ok=bool(count) and ours == theirs)


def compare_score(work: str, task: dict[str, Any], are_right: Sequence[bool]) -> Row:
    """Return a row for a score, which must be that of transformers' answers, and better than guessing."""
    value = task["metrics"][task["metric"]]["value"]
    share = sum(are_right) / len(are_right)
    ok = task["num_items"] == len(are_right) and value == share >= MIN_RIGHT_SHARE
    return new_row(work, value, task["metric"], 3, peer=round(share, 3), ok=ok)


def check_labels(answers: Sequence[str]) -> list[bool]:
    """Return whether each answer to a test row is right."""
    return [answer.strip() == label for answer, (_, label) in zip(answers, TEST, strict=True)]


def stages() -> Iterator[Row]:
    """SFT, DPO and GRPO, each with LoRA."""
    write_base("llama")
    write_rows(
        "pairs.jsonl", ({"prompt": text, "chosen": label, "rejected": "lamp"} for text, label in TRAIN)
    )
    Path("rewards.py").write_text(read_files((ROOT / "docs/guide/grpo.md").read_text("utf-8"))["rewards.py"])
    run(from_guide("fine-tune", "run sft .*--lora", *SHORT))
    run(from_guide("fine-tune", "run dpo", "--model runs/lora", "--data pairs.jsonl", *SHORT, "--lora"))
    inputs = ("--model runs/dpo", "--data prompts.jsonl")
    run(from_guide("grpo", "run grpo .*--reward", *inputs, *SHORT, *SAMPLING, "--lora"))
    peer = Peer("base")
    for name in ("lora", "dpo", "brief"):
        yield add_adapter(peer, name)
    yield compare_models("the export against PEFT with all three", export("runs/brief", "exported"), peer)
    methods = set(re.findall(r"\b(SFT|DPO|GRPO)\b", Path("exported/README.md").read_text()))
    yield new_row("the model card names", len(methods), "methods", at_least=3)


def sweep() -> Iterator[Row]:
    """A sweep, gc, a moved folder, and a new run from the best member."""
    write_base("llama")
    data = ("--data conversations.jsonl", "--eval-data test.jsonl")
    run(from_guide("fine-tune", "run sft .*--sweep", *data, "--steps 8"))
    members = tokenmill.open_run("runs/rates").sweep()
    peers = {each["job"]: export(f"runs/rates:{each['job']}.checkpoint", each["job"]) for each in members}
    losses = {name: peer.measure_loss() for name, peer in peers.items()}
    error = max(abs(each["value"] - losses[each["job"]]) for each in members)
    yield new_row("the members' losses against transformers", error, "nats", 7, at_most=MAX_ROUNDING)
    best = min(losses, key=losses.__getitem__)
    yield compare_lists("the best member", [each["job"] for each in members if each["is_best"]], [best])
    run(from_guide("monitor", "gc .*--release", names={" --dry-run": ""}))
    Path("runs").rename("moved")
    run(from_guide("fine-tune", "run sft .*--lora", f"--model moved/rates:{best}.checkpoint", *SHORT))
    yield add_adapter(peers[best], "lora")
    yield compare_models(
        "the new run against PEFT on that member", export("runs/lora", "exported"), peers[best]
    )


def distillation() -> Iterator[Row]:
    """Distillation, evaluate, GGUF and serve."""
    write_base("llama", initializer_range=0.1)  # larger weights give confident answers sooner
    run(from_guide("fine-tune", "run sft", *SCHEDULE, "--run-dir runs/sft"))
    # A random student would hardly ever sample a label, so it first learns from partly wrong ones.
    labels = sorted({label for _, label in TRAIN})
    guesses = [(text, label) for text, _ in TRAIN for label in labels]
    write_rows("guesses.jsonl", make_chats(TRAIN * 3 + guesses))
    run(from_guide("fine-tune", "run sft", *SCHEDULE, "--data guesses.jsonl", "--batch-size 24"))
    inputs = ("--model runs/tuned", "--data prompts.jsonl")
    run(from_guide("grpo", "run distill", *inputs, "--lr 5e-4", "--steps 60", *SAMPLING))
    teacher, before, student = (export(f"runs/{name}", name) for name in ("sft", "tuned", "distill"))
    first, last = (
        float(
            torch.nn.functional.kl_div(
                teacher.score_first_tokens(),
                each.score_first_tokens(),
                reduction="batchmean",
                log_target=True,
            )
        )
        for each in (before, student)
    )
    yield new_row("the KL to the teacher in transformers", last / first, "of that before", 3, at_most=0.5)
    rows = make_chats(TEST)
    task = evaluate("runs/distill", "test.jsonl", "scores")["test"]
    yield compare_score("evaluate", task, check_labels([student.answer(row) for row in rows]))
    run(from_guide("serve", r"export .*\.gguf", names={"runs/sft": "runs/distill"}))
    answers = list(map(Peer(".", gguf_file="exported.gguf").answer, rows))
    yield compare_lists(
        "the served GGUF file against transformers", ask_served("exported.gguf", rows), answers
    )


def spreadsheet() -> Iterator[Row]:
    """Classification from a workbook, on a model that runs through transformers."""
    write_base("cohere", logit_scale=1.0)
    for name, pairs in (("rows", TRAIN), ("test", TEST)):
        book = openpyxl.Workbook()
        for cells in [("system", "question", "answer"), *((SYSTEM, *pair) for pair in pairs)]:
            book.worksheets[0].append(cells)
        book.save(f"{name}.xlsx")
    run(from_guide("first-fine-tuning", "run sft .*rows.csv", *SCHEDULE, names={"rows.csv": "rows.xlsx"}))
    peer = export("runs/support", "exported")
    rows = make_chats(TEST, SYSTEM)
    answers = [peer.answer(row) for row in rows]
    yield compare_score(
        "evaluate", evaluate("runs/support", "test.xlsx", "scores")["test"], check_labels(answers)
    )
    typed = "".join(f"{text}\n/reset\n" for text, _ in TEST)
    said = run(from_guide("first-fine-tuning", "chat", LIMIT, "--temperature 0"), typed)
    yield compare_lists("chat against transformers", said.split(), answers)
    yield compare_lists("serve against transformers", ask_served("runs/support", rows), answers)
    plain, trained = ([peer.encode(row) for row in each] for each in (make_chats(TEST), rows))
    yield compare_lists("transformers adds the training's system prompt", plain, trained)
    message = run(from_guide("first-fine-tuning", "export .*ollama"), is_refused=True)
    yield new_row("Ollama is refused, as documented", message.count("fix:"), "fixes", at_least=1)


def tool_calls() -> Iterator[Row]:
    """Tool calls: trained, scored, served, and scored behind the API."""
    write_base("llama")
    write_rows("calls.jsonl", make_calls(TRAIN))
    # Two rows expect another row's answer, so that a checker that accepts everything fails.
    rows = make_calls([*TEST, ("My fan is late.", "repair"), ("My fan is broken.", "billing")])
    write_rows("test.jsonl", rows)
    run(from_guide("fine-tune", "run sft .*calls.jsonl", *SCHEDULE, "--steps 200", "--batch-size 4"))
    peer = export("runs/calls", "exported")
    are_right = [
        sorted(re.findall(r"<tool_call>\s*(.*?)\s*</tool_call>", peer.answer(row), re.DOTALL))
        == sorted(json.dumps(call["function"]) for call in row["messages"][-1].get("tool_calls", ()))
        for row in rows
    ]
    run(from_guide("fine-tune", "evaluate runs/calls", LIMIT, "-o scores"))
    yield compare_score("evaluate", read_tasks("scores")["test_calls"], are_right)
    with serve("runs/calls") as address:
        lengths = [each["usage"]["prompt_tokens"] for each in ask(address, rows)]
        tasks = evaluate("calls", "test.jsonl", "served-scores", f"--endpoint {address}")
    yield compare_score("evaluate behind the API", tasks["test_calls"], are_right)
    yield compare_lists(
        "lengths of prompts against transformers", lengths, [len(peer.encode(row)) for row in rows]
    )


def vision() -> Iterator[Row]:
    """A vision-language model, and then AutoProcessor."""
    write_base("gemma3", head_dim=32)
    run(from_guide("fine-tune", "run sft .*runs/vlm", *SHORT))
    peers = {"base": Peer("base"), "exported": export("runs/vlm", "exported")}
    parts = [
        {"type": "image", "image": Image.radial_gradient("L").convert("RGB")},
        {"type": "text", "text": "My lamp"},
    ]
    ids = []
    features = []
    for folder, peer in peers.items():
        inputs = transformers.AutoProcessor.from_pretrained(folder).apply_chat_template(
            [{"role": "user", "content": parts}], tokenize=True, return_dict=True, return_tensors="pt"
        )
        ids.append(inputs["input_ids"][0].tolist())
        features.append(peer.model(**inputs).image_hidden_states.flatten().tolist())
    yield compare_lists("AutoProcessor's ids against the source", *ids)
    yield compare_lists("the features of an image against the source", *features)
    gain = peers["base"].measure_loss() - peers["exported"].measure_loss()
    yield new_row("the loss in transformers has fallen by", gain, "nats", 3, at_least=MIN_CHANGE)


JOBS = {job.__name__: job for job in (stages, sweep, distillation, spreadsheet, tool_calls, vision)}


def check_job(name: str, folder: Path) -> Iterator[Row]:
    """Yield the rows of a job, which gets a new folder with the common files."""
    folder.mkdir()
    start = sum(os.times()[:4])
    is_finished = True
    with contextlib.chdir(folder):
        write_rows("conversations.jsonl", make_chats(TRAIN))
        write_rows("test.jsonl", make_chats(TEST))
        write_rows("prompts.jsonl", ({"question": text, "answer": label} for text, label in TRAIN))
        try:
            yield from JOBS[name]()
        except (CommandError, OSError, ValueError, httpx.HTTPError) as error:  # also of transformers' loaders
            print(f"  FAILED, {type(error).__name__}: {error}")
            is_finished = False
    yield new_row("finished", int(is_finished), "job", at_least=1)
    yield new_row("took", sum(os.times()[:4]) - start, "CPU seconds", 1)


def main() -> int:
    """Do the jobs; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=JOBS, default=list(JOBS), help="only these jobs")
    parser.add_argument("--folder", type=Path, help="a new folder, which is kept")
    arguments = parser.parse_args()
    if arguments.folder and arguments.folder.exists():
        parser.error(f"--folder: {arguments.folder} exists; name a new one")
    exit_on_sigterm()
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # a pool of threads does not survive a fork
    torch.set_num_threads(1)
    transformers.logging.disable_progress_bar()
    import_shared_modules()
    rows = []
    with work_folder(arguments.folder) as work:
        for name in dict.fromkeys(arguments.only):
            rows += [{**row, "work": f"{name}: {row['work']}"} for row in check_job(name, work / name)]
    return report("compare_tuning_jobs", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
