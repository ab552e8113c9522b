"""Check the recipe continue-pretraining, with its defaults, against transformers.

    python -m tools.compare.continued_pretraining --text latex.jsonl.gz --general wikipedia.jsonl.gz

The model is trained twice on the first 200 kB of --text, with and without replay of --general; for the
default model that takes about 40 minutes on one thread. Both files have JSON lines with a field `text`.
transformers computes the loss of the first batch, and the losses of the published model and of the exports on
text that no job has seen.

Results:

`python -m tools.compare.continued_pretraining --text LATEX --general WIKIPEDIA` trains SmolLM2-135M-Instruct
with the defaults, here on 200 kB of the Stacks project's LaTeX and with WikiText-2 as general text, on one
core of an AMD EPYC. Replay also teaches the style of the general text, so the gain on that text overstates
how much forgetting it prevents.

    held-out loss, in nats  before  with replay  without
    new text                1.756   1.223        1.217
    general text            2.889   2.639        2.873
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec
import torch
import transformers
from tools.lib.alignment_jobs import write_rows
from tools.lib.program import Row, new_parser, new_row, report, work_folder
from tools.lib.runs import print_versions, run_cli

from tokenmill.inference.resolving import folder_of
from tokenmill.models.checkpoint.tensor_files import open_folder
from tokenmill.tokens.shards import open_shards
from tokenmill.training.loader import Loader
from tokenmill.training.streams import TokenStream

DOCUMENT_CHARACTERS = 2000  # the recipe holds out whole documents, so long texts are cut into many
NUM_UNSEEN_DOCUMENTS = 16
SEQ_LEN = 1024  # the recipe's default
VARIANTS = {"with replay": (), "without replay": ("jobs.train.config.replay_share=0",)}
HARMLESS_KEYS = {"_name_or_path", "dtype", "initializer_range", "transformers_version", "use_cache"}
"""Keys of config.json that name the origin, the stored precision, or how new layers would be initialized."""


def cut_documents(path: Path, count: int) -> list[str]:
    """Return the beginning of a file's text as documents of equal length."""
    with fsspec.open(path, "rt", compression="infer", encoding="utf-8") as file:
        text = "\n\n".join(json.loads(line)["text"] for line in file)
    if len(text) < count * DOCUMENT_CHARACTERS:
        sys.exit(f"{path} has {len(text):,} characters of text; {count * DOCUMENT_CHARACTERS:,} are needed")
    starts = range(0, count * DOCUMENT_CHARACTERS, DOCUMENT_CHARACTERS)
    return [text[start : start + DOCUMENT_CHARACTERS] for start in starts]


def write_documents(path: Path, texts: list[str]) -> None:
    """Write texts as JSON lines, unless an earlier call has; its runs are of no use for other texts."""
    rows = [{"text": text} for text in texts]
    if not path.exists():
        write_rows(path, rows)
    elif list(map(json.loads, path.read_text().splitlines())) != rows:
        sys.exit(f"{path} has the text of other options; give a new folder as --work")


def load(name: str | Path) -> Any:
    """Load a model with transformers, in float32."""
    return transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)


def mean_loss(model: Any, tokenizer: Any, documents: list[str]) -> float:
    """Return the loss of a token in nats, over all documents."""
    batches = [torch.tensor([tokenizer.encode(text)]) for text in documents]
    total = sum(float(model(ids, labels=ids).loss) * (ids.shape[1] - 1) for ids in batches)
    return total / sum(ids.shape[1] - 1 for ids in batches)


def first_loss_row(run: Path, published: Any) -> Row:
    """Compare the loss of the first step of a training without replay with that of transformers."""
    shards = open_shards([str(path) for path in sorted((run / "latest/tokens/train").iterdir())])
    loader = Loader({"tokens": TokenStream(shards, seq_len=SEQ_LEN)}, weights={"tokens": 1.0}, seed=0)
    config = open_folder(folder_of(f"{run}:train.checkpoint", "checkpoint")).state.extra["config"]
    batch = loader.batch(list(range(config["batch_size"])))  # it grows with --kilobytes
    logits = published(batch.inputs).logits
    theirs = float(torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch.labels.flatten()))
    [metrics] = (run / "latest/train/metrics").iterdir()
    lines = map(json.loads, metrics.read_text().splitlines())
    ours = next(line["loss"] for line in lines if line["step"] == 1 and "loss" in line)
    work = f"first loss, {ours:.6f}, against that of transformers"
    return new_row(work, abs(ours - theirs), "nats", 8, at_most=1e-4)


def config_row(published: Any, exported: Any) -> Row:
    """Count the options in which two models differ, as transformers reads them."""
    before, after = published.config.to_dict(), exported.config.to_dict()
    keys = type(published.config)().to_dict().keys() - HARMLESS_KEYS  # transformers ignores all others
    changed = sorted(key for key in keys if before.get(key) != after.get(key))
    return new_row(f"changed options of config.json {changed}", len(changed), "options", at_most=0)


def compare(work: Path, model: str, documents: dict[str, list[str]]) -> Iterator[Row]:
    """Run both trainings, and measure their exports."""
    tokenizer, published = transformers.AutoTokenizer.from_pretrained(model), load(model)
    unseen = {name: texts[-NUM_UNSEEN_DOCUMENTS:] for name, texts in documents.items()}
    before = {name: mean_loss(published, tokenizer, texts) for name, texts in unseen.items()}
    for name, texts in documents.items():
        write_documents(work / f"{name}.jsonl", texts[:-NUM_UNSEEN_DOCUMENTS])
    inputs = (f"inputs.model={model}", "inputs.documents=new.jsonl", "inputs.general=general.jsonl")
    for variant, settings in VARIANTS.items():
        run = work / variant.replace(" ", "-")
        options = [f"--set={setting}" for setting in (*inputs, *settings)]
        print(run_cli("run", "continue-pretraining", "--run-dir", run, *options, cwd=work), flush=True)
        exported = load(run / "latest/export/model")
        for name, texts in unseen.items():
            after = mean_loss(exported, tokenizer, texts)
            numbers = {"peer": round(before[name], 3), "ratio": round(after / before[name], 3)}
            limit = {"at_most": 0.999} if name == "new" else {}
            yield new_row(f"loss of unseen {name} text, {variant}", after, "nats", 3, **numbers, **limit)
    yield first_loss_row(run, published)
    yield config_row(published, exported)


def main() -> int:
    """Run the comparison; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--text", type=Path, required=True, help="text of another kind than the model knows")
    parser.add_argument("--general", type=Path, required=True, help="text like that of its pretraining")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="%(default)s")
    parser.add_argument("--kilobytes", type=int, default=200, help="of each text (%(default)s)")
    parser.add_argument("--work", type=Path, help="keep the runs here; a second call reuses them")
    options = parser.parse_args()
    print_versions(f"transformers {transformers.__version__}")
    count = options.kilobytes * 1000 // DOCUMENT_CHARACTERS + NUM_UNSEEN_DOCUMENTS
    documents = {"new": cut_documents(options.text, count), "general": cut_documents(options.general, count)}
    with work_folder(options.work) as work, torch.no_grad():
        rows = list(compare(work, options.model, documents))
    return report("continued_pretraining", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
