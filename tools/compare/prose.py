"""Compare the prose that web keeps with an earlier edition of it, and what a small model learns from each.

    python -m tools.compare.prose
    python -m tools.compare.prose --seeds 0 --work DIR      # later calls with more seeds train only those

Both editions run on the same real pages. The same model is then trained on the result of each, for equally
many tokens of one tokenizer and at most one epoch. It is scored on prose that no edition has produced: the
annotated main text of one site in five, whose pages are left out of the training, Wikipedia and novels.

Results:

`keep_prose` gives `web` 9 % more tokens, and the same loss at equal tokens. The program runs `web` on the
1,603 real pages (926 in English) on which the option was developed. It then trains two layers of width 64 on
1.3 million tokens. Over three seeds, the held-out loss falls by 0.7 % on WikiText-2, which is about the
spread of the seeds, and changes by less than 0.1 % on articles, Wikipedia and novels.

                                                without keep_prose  with keep_prose
    pages kept                                  734                 798
    pages dropped for too few alphabetic words  68                  5
    kept pages that lose lines                  334                 64
    lines that they lose                        2,990               313

About two thirds of the added pages are articles and threads, and the rest are shops, services and listings.
So small a model cannot show what an intact list is worth.
"""

import json
import math
import statistics
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from tools.compare.structure.pages import HELDOUT, read_heldout, read_rows, shuffled, write_crawl
from tools.compare.structure.runs import Documents, read_port, run_web, write_texts
from tools.lib.program import ROOT, TOKENMILL, Row, new_parser, new_row, report, shared_data, work_folder
from tools.lib.runs import print_versions
from tools.lib.tasks import new_task, port

from tokenmill.data import tokenize
from tokenmill.tokens.shards import TokenShard
from tokenmill.training.planning.scaling_rules import TrainingBudget, training_for, with_tokens
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.trial import run_trial

BEFORE = ROOT / "configs/recipes/earlier/3/web.yaml"
SIDES = ("before", "now")
VOCAB_SIZE = 2048
MODEL: dict[str, Any] = {
    "hidden_size": 64,
    "num_layers": 2,
    "num_heads": 2,
    "num_kv_heads": 2,
    "head_dim": 32,
}
HELDOUT_EVERY = 5
WIKITEXT_CHARACTERS = 2500
"""Characters of each article, which make the set about as large as the others."""


def count_pages(folder: Path, side: str) -> dict[str, int]:
    """Count what the job ``filter`` of a run does to the English pages."""
    extracted, kept = (read_port(folder / side, job) for job in ("extract", "filter"))
    reasons = [page.metadata["reason"] for page in read_port(folder / side, "filter", "rejected").values()]
    lost = [len(list_lines(extracted[name].text)) - len(list_lines(page.text)) for name, page in kept.items()]
    return {
        "English pages": len(extracted),
        "pages kept": len(kept),
        "pages dropped for too few alphabetic words": reasons.count("too_few_alphabetic_words"),
        "kept pages that lose lines": sum(map(bool, lost)),
        "lines that kept pages lose": sum(lost),
    }


def list_lines(text: str) -> list[str]:
    """Return the lines that are not blank."""
    return [line for line in text.split("\n") if line.strip()]


def split_texts(results: Mapping[str, Documents], data: Path) -> dict[str, list[str]]:
    """Return the training texts of both sides, and then the held-out sets."""
    pages = [
        page
        for page in read_rows(data / "extraction_gold.jsonl.gz")
        if shuffled(page["domain"] or page["name"])[0] % HELDOUT_EVERY == 0
    ]
    left_out = {page["record_id"].strip("<>") for page in pages}
    texts = {
        side: [page.text for name, page in kept.items() if name.strip("<>") not in left_out]
        for side, kept in results.items()
    }
    english = [page for page in pages if page["gold_usable"] and page["lang"] == "en"]
    texts["articles"] = [page["gold_text"] for page in english if page["gold_text"]]
    wikitext = read_rows(data / "text/wikitext2_valid.jsonl.gz")
    texts["wikitext"] = [row["text"][:WIKITEXT_CHARACTERS] for row in wikitext]
    return texts | {name: read_heldout(data / HELDOUT[name]) for name in ("wikipedia", "novels")}


def write_shards(texts: Mapping[str, Sequence[str]], folder: Path) -> dict[str, Path]:
    """Tokenize each set. The tokenizer learns from both sides, so that it favours neither."""
    shards = {name: folder / f"{name}.tokens" for name in texts}
    if all(path.exists() for path in shards.values()):
        return shards
    files = {name: write_texts(folder / f"{name}.jsonl", some) for name, some in texts.items()}
    trained = new_task(folder, documents=[files[side] for side in SIDES])
    tokenize.run_train(tokenize.TrainTokenizerConfig(vocab_size=VOCAB_SIZE, report_text_bytes=0), trained)
    for name, file in files.items():
        task = new_task(folder, name, documents=[file], tokenizer=port(trained, "tokenizer"))
        tokenize.run(tokenize.TokenizeConfig(heldout_share=0), task)
        port(task, "train")[0].rename(shards[name])
    return shards


def build_training(num_tokens: int) -> TrainerConfig:
    """Return the training of the sizing rules, without their bigram counts, which would read all text."""
    budget = TrainingBudget(flops=1e12, text_tokens=num_tokens, vocab_size=VOCAB_SIZE)
    config = training_for(budget)
    assert config.model is not None
    model = replace(config.model, intermediate_size=128, **MODEL)
    config = with_tokens(replace(config, model=model, bigram_init_steps=0), num_tokens, budget)
    return replace(config, last_heldout_sequences=sys.maxsize, num_threads=1, device="cpu")


def train(config: TrainerConfig, side: str, shards: Mapping[str, Path], folder: Path) -> dict[str, float]:
    """Return the loss on each held-out set in nats per token; a kept folder remembers it."""
    path = folder / f"losses-{side}-{config.seed}.json"
    if not path.exists():
        heldout = {name: [shard] for name, shard in shards.items() if name not in SIDES}
        task = new_task(folder, tokens=[shards[side]], **heldout)
        trial = run_trial(config, task, heldout_inputs=list(heldout))
        path.write_text(json.dumps(dict(zip(heldout, trial.losses, strict=True))))
        print(f"{side}, seed {config.seed}: {trial.cpu_seconds:.0f} CPU seconds", flush=True)
    losses: dict[str, float] = json.loads(path.read_text())
    return losses


def compare_losses(texts: Mapping[str, Sequence[str]], seeds: Sequence[int], folder: Path) -> list[Row]:
    """Train and score; a row is ok if the mean loss is no higher than before."""
    shards = write_shards(texts, folder)
    sizes = {name: TokenShard(str(path)).num_tokens for name, path in shards.items()}
    config = build_training(min(sizes[side] for side in SIDES))
    print(f"tokens: {sizes}; each training reads {config.consumed_tokens(config.num_steps):,}", flush=True)
    losses = {
        (side, seed): train(replace(config, seed=seed), side, shards, folder)
        for seed in seeds
        for side in SIDES
    }
    rows = []
    for name in (name for name in texts if name not in SIDES):
        scale = sizes[name] / sum(len(text.encode()) for text in texts[name]) / math.log(2)
        bits = {side: [round(losses[side, seed][name] * scale, 4) for seed in seeds] for side in SIDES}
        before, now = (statistics.fmean(bits[side]) for side in SIDES)
        print(f"{name}: {bits}")
        fields = {"peer": round(before, 3), "ratio": round(now / before, 4), "seeds": bits}
        rows.append(new_row(f"held-out loss on {name}", now, "bits per byte", 3, at_most=1.0, **fields))
    return rows


def main() -> int:
    """Run, print, and end with one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("--before", type=Path, default=BEFORE, help="file of the earlier recipe")
    parser.add_argument("--data", type=Path, default=shared_data(), help="folder of real pages and texts")
    parser.add_argument("--seeds", type=int, nargs="*", default=[0, 1, 2], help="none: only count pages")
    parser.add_argument("--work", type=Path, help="folder of the runs, kept; otherwise a temporary one")
    options = parser.parse_args()
    data = options.data.resolve()
    for needed in (data / "page_types", options.before):
        if not needed.exists():
            parser.error(f"{needed} is missing; see --data and --before")
    print_versions()
    with work_folder(options.work) as folder:
        crawl = write_crawl(data, folder, 0, folder / "crawl")
        recipes = {"before": str(options.before.resolve()), "now": "web"}
        results = {side: run_web(TOKENMILL, folder / side, crawl, data, recipes[side]) for side in SIDES}
        before, now = (count_pages(folder, side) for side in SIDES)
        rows = [new_row(name, now[name], "", peer=before[name]) for name in now]
        lost = "lines that kept pages lose"
        rows.append(new_row("more pages kept", now["pages kept"] - before["pages kept"], "", at_least=1))
        rows.append(new_row("fewer lines lost", before[lost] - now[lost], "", at_least=1))
        if options.seeds:
            rows += compare_losses(split_texts(results, data), options.seeds, folder)
    return report("prose", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
