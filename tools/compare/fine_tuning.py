"""Check that the manual's first fine-tuning teaches a model, and that exports keep what was learnt.

    python -m tools.compare.fine_tuning FOLDER

FOLDER holds HuggingFaceTB/SmolLM2-135M-Instruct. The program takes 6 minutes on one thread.

sft: the first command of docs/guide/fine-tune.md, word by word, on 36 conversations about three made-up
facts. The model gets questions in other words, in tokenmill and, after a default export, in transformers.
dpo: the recipe's defaults on 24 pairs. The gain is that of log p(chosen) - log p(rejected), in nats a pair.
"""

import json
import re
import shlex
import statistics
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
import transformers
from tools.lib.alignment_jobs import write_rows
from tools.lib.program import ROOT, Row, new_parser, new_row, report, work_folder
from tools.lib.runs import run_cli

from tokenmill.models.checkpoint.tensor_files import open_folder
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig

FACTS = {
    "the capital of Veldoria": "Marnhaven",
    "the mascot of Brindle Labs": "a purple otter",
    "the currency of Ostrava Minor": "the copper quill",
}
WORDINGS = (
    "What is {}?",
    "Tell me {}.",
    "Name {}.",
    "Do you know {}?",
    "I forgot {}.",
    "What's {}?",
    "Please give me {}.",
    "Can you name {}?",
    "Remind me of {}.",
    "Quick: {}?",
    "I need {}.",
    "State {}.",
)
NEW_WORDINGS = ("Could you say what {} is?", "My friend asked about {}. What is it?")
KNOWN = {"What is the capital of France?": "Paris", "Which planet do we live on?": "Earth"}
MODEL, MAX_NEW_TOKENS, NUM_MEASURED = "MODEL", 40, 4


def conversation(question: str, *answers: str) -> list[dict[str, str]]:
    """A question, and perhaps its answer."""
    return [{"role": "user", "content": question}, *({"role": "assistant", "content": a} for a in answers)]


def first_command() -> list[str]:
    """Arguments of the manual's first command."""
    found = re.search(r"^tokenmill (.*)", (ROOT / "docs/guide/fine-tune.md").read_text(), re.MULTILINE)
    assert found is not None
    return shlex.split(found[1].replace("$MODEL", MODEL))


def export(work: Path, run: str, name: str, *options: str) -> Any:
    """A run's export, as transformers loads it by default."""
    if not (work / name).exists():
        print(run_cli("export", run, name, *options, cwd=work), flush=True)
    return transformers.AutoModelForCausalLM.from_pretrained(work / name)


def sft_rows(work: Path) -> Iterator[Row]:
    """Train, ask, export and ask again."""
    rows = [
        {"messages": conversation(wording.format(thing), f"T{thing[1:]} is {value}.")}
        for thing, value in FACTS.items()
        for wording in WORDINGS
    ]
    if not (work / "conversations.jsonl").exists():
        write_rows(work / "conversations.jsonl", rows)
    print(run_cli(*first_command(), cwd=work), flush=True)
    new = {wording.format(thing): value for thing, value in FACTS.items() for wording in NEW_WORDINGS}
    options = ["--chat", "--json", "--threads", "2", "--max-new-tokens", str(MAX_NEW_TOKENS)]
    printed = run_cli("generate", "runs/tuned", *new, *KNOWN, *options, cwd=work)
    ours = {each["prompt"][0]["content"]: each for each in json.loads(printed[printed.index("[\n") :])}
    print("\n".join(f"{question} -> {each['text']}" for question, each in ours.items()), flush=True)
    for what, wanted in (("new facts, asked in other words", new), ("facts that it knew before", KNOWN)):
        count = sum(value in ours[question]["text"] for question, value in wanted.items())
        yield new_row(what, count, "right answers", at_least=len(wanted))
    count = sum(each["finish_reason"] != "length" for each in ours.values())
    yield new_row("answers that stop", count, "answers", at_least=len(ours))
    model, count = export(work, "runs/tuned", "sft-export"), 0
    tokenizer = transformers.AutoTokenizer.from_pretrained(work / "sft-export")
    for question, each in ours.items():
        inputs = tokenizer.apply_chat_template(
            conversation(question), add_generation_prompt=True, return_tensors="pt", return_dict=True
        )
        ids = model.generate(**inputs, max_new_tokens=MAX_NEW_TOKENS, do_sample=False)[0]
        count += (
            tokenizer.decode(ids[inputs["input_ids"].shape[1] :], skip_special_tokens=True) == each["text"]
        )
    yield new_row("the export answers alike in transformers", count, "answers", at_least=len(ours))


def margin(logits_of: Callable[[torch.Tensor], torch.Tensor], tokenizer: Any, pairs: list[Row]) -> float:
    """Mean of log p(chosen) - log p(rejected); the terms of the prompt cancel."""

    def score(question: str, answer: str) -> float:
        text = tokenizer.apply_chat_template(conversation(question, answer), tokenize=False).rstrip()
        ids = torch.tensor([tokenizer.encode(text, add_special_tokens=False)])
        return float(logits_of(ids[:, :-1]).log_softmax(-1).gather(-1, ids[:, 1:, None]).sum())

    return statistics.fmean(
        score(pair["prompt"], pair["chosen"]) - score(pair["prompt"], pair["rejected"]) for pair in pairs
    )


def dpo_rows(work: Path) -> Iterator[Row]:
    """Train from the published weights, which bfloat16 holds exactly, and compare exports with the result."""
    pairs = [
        {"prompt": f"What is twice {n}?", "chosen": f"It is {2 * n}.", "rejected": f"The answer is {2 * n}."}
        for n in range(24)
    ]
    if not (work / "pairs.jsonl").exists():
        write_rows(work / "pairs.jsonl", pairs)
    settings = [f"inputs.model={MODEL}", "inputs.preferences=pairs.jsonl", "jobs.reference.sharding.count=1"]
    print(
        run_cli("run", "dpo", "--run-dir", "runs/dpo", *(f"--set={s}" for s in settings), cwd=work),
        flush=True,
    )
    tokenizer, measured = transformers.AutoTokenizer.from_pretrained(work / MODEL), pairs[-NUM_MEASURED:]

    def of_checkpoint(job: str) -> float:
        opened = open_folder(str(work / "runs/dpo/latest" / job / "checkpoint"))
        model = Transformer.from_tensors(TransformerConfig(**opened.state.model), opened.tensors())
        return margin(lambda ids: model.logits(model(ids)), tokenizer, measured)

    def of_export(model: Any) -> float:
        return margin(lambda ids: model(ids).logits, tokenizer, measured)

    before = of_checkpoint("import-model")
    gain = of_checkpoint("dpo") - before
    yield new_row("gain of DPO", gain, "nats", 2, at_least=1)
    kept = of_export(export(work, "runs/dpo", "dpo-export")) - before
    yield new_row("kept by the default export", 100 * kept / gain, "%", 1, at_least=95)
    kept = of_export(export(work, "runs/dpo", "dpo-rounded", "--dtype", "bfloat16").float()) - before
    yield new_row("kept by an export to bfloat16", 100 * kept / gain, "%", 1)


def main() -> int:
    """Run the checks; returns the exit code."""
    checks = {"sft": sft_rows, "dpo": dpo_rows}
    parser = new_parser(__doc__)
    parser.add_argument("model", type=Path, help="a Hugging Face folder of a chat model")
    parser.add_argument("--only", choices=list(checks), help="one of the two checks")
    parser.add_argument("--work", type=Path, help="keep the runs here; a second call reuses them")
    options = parser.parse_args()
    with work_folder(options.work) as work, torch.no_grad():
        if not (work / MODEL).exists():
            (work / MODEL).symlink_to(options.model.resolve())
        rows = [row for name, check in checks.items() if options.only in (None, name) for row in check(work)]
    return report("fine_tuning", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
