"""Compare `web --set language=X` with the recipe `fineweb-2`, and train on German, Russian and Chinese.

    python -m tools.compare.languages

It needs the shared crawl, and the extras ``spacy`` and ``languages``. `web` reads the WARC files, once for
each language and once for all three as a list. `fineweb-2` gets the texts that `web` has extracted, before
any identification. Both use lid.176 with the threshold of `web`, unless ``--model`` names GlotLID. Their
deduplication is left out, because one has it before the filters and the other after them.

Decision and reason must be equal for every text of prose alone. Texts with code, tables, formulas or posts
are meant to differ, since `web` judges the prose around those; they are counted. So are the pages that
``page_language`` drops before their extraction. Then `chat-model` runs from the WARC files to the end of
its pretraining, with ``language`` as the only option that differs.

Results:

The program compares `web` in another language with `fineweb-2`. The input is the 1,215 pages of the test
crawl, and the losses are those of `chat-model` with at most half a million randomly initialized weights.

                                                    German      Russian     Chinese
    pages; kept by web                              194; 177    121; 107    145; 133
    prose alone: same decision and reason           176 of 176  120 of 120  144 of 144
    with code, tables, formulas or posts: the same  11 of 18    1 of 1      1 of 1
    held-out loss at steps 20 and 80                8.12, 7.48  6.90, 5.83  6.74, 5.74

When all three languages are listed together, every page gets the same decision, and `page_language` drops no
page that would be kept.
"""

import json
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from tools.lib.program import Row, new_parser, new_row, report, shared_data, work_folder
from tools.lib.runs import output_files

import tokenmill
from tokenmill import recipes
from tokenmill.backends.local import LocalExecutor
from tokenmill.data.document import Document
from tokenmill.data.text.prose import prose_of
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.reading import folders_of

LANGUAGES = {"de": "deu_Latn", "ru": "rus_Cyrl", "zh": "cmn_Hani"}
"""Label of lid.176 -> FineWeb2's code."""
KEPT = "kept"
OTHER_LANGUAGE = "other_language"
MIN_LOSS_DROP = 0.5
"""In nats a token."""
Verdicts = dict[str, str]
"""Id of a document -> the reason for which it was dropped, or ``KEPT``."""


def run_until(job: str, name: str, overrides: Sequence[str], folder: Path) -> Path:
    """Run a job of a recipe and those that it needs."""
    recipe = recipes.load_recipe(name, overrides)
    needed = {job}
    for each in reversed(recipe.in_order()):
        if each.name in needed:
            needed |= {*each.after, *(source.partition(".")[0] for source in each.inputs.values())}
    jobs = tuple(each for each in recipe.jobs if each.name in needed)
    run_recipe(replace(recipe, jobs=jobs, budget=None), str(folder), LocalExecutor())
    return folder


def read_port(run: Path, job: str, port: str) -> list[Document]:
    """The documents of a job's port, which may have no file."""
    names = output_files(folders_of(str(run))[job])
    has_files = any(name.startswith(f"{port}/") for name in names)
    return list(tokenmill.read_documents(f"{run}:{job}.{port}")) if has_files else []


def read_verdicts(run: Path, first_job: str) -> Verdicts:
    """The outcome of each document after identification and filters."""
    dropped = [*read_port(run, first_job, "rejected"), *read_port(run, "filter", "rejected")]
    verdicts = {document.id: str(document.metadata["reason"]) for document in dropped}
    return verdicts | {document.id: KEPT for document in read_port(run, "filter", "documents")}


def compare(
    label: str, texts: Sequence[Document], single: Verdicts, listed: Verdicts, peer: Verdicts
) -> list[Row]:
    """Rows for the texts of one language; prints the differences. ``listed`` is without ``page_language``."""
    own = [text for text in texts if text.metadata["language"] in (label, LANGUAGES[label])]
    own_ids = {text.id for text in own}
    others = [text for text in texts if text.id not in own_ids and peer[text.id] != OTHER_LANGUAGE]
    lost = [text for text in own if single[text.id] == OTHER_LANGUAGE]
    counts: Counter[str] = Counter()
    for text in (text for text in [*own, *others] if text not in lost):
        kind = "structured" if prose_of(text).has_structure else "prose"
        ours, theirs = single[text.id], peer[text.id]
        counts[kind] += 1
        counts[f"{kind} equal"] += ours == theirs
        counts[f"{kind} only web keeps"] += ours == KEPT != theirs
        counts[f"{kind} only fineweb-2 keeps"] += theirs == KEPT != ours
        if ours != theirs:
            print(f"  {label} {text.url} {prose_of(text).kinds}: web {ours}, fineweb-2 {theirs}")
    print(f"{label}: {dict(counts)}; web: {dict(Counter(single[text.id] for text in own))}")
    num_lost = sum(listed[text.id] == KEPT for text in lost)
    num_kept = sum(listed[text.id] == KEPT for text in own)
    num_alike = sum(single[text.id] == listed[text.id] for text in own if text not in lost)
    num_judged = len(own) - len(lost)
    return [
        share_row(f"{label}, prose: same decision and reason", counts["prose equal"], counts["prose"], 1.0),
        share_row(
            f"{label}, with structure: the same", counts["structured equal"], counts["structured"], 0.0
        ),
        share_row(f"{label}, in a list: as alone", num_alike, num_judged, 1.0),
        share_row(f"{label}, good pages that pass page_language", num_kept - num_lost, num_kept, 0.95),
    ]


def share_row(work: str, count: int, total: int, at_least: float) -> Row:
    """A count of documents among a total; with none, it misses any limit above 0."""
    return new_row(
        work, count, "documents", peer=total, ratio=round(count / max(1, total), 4), at_least=at_least
    )


def compare_decisions(crawl: str, model: str, folder: Path) -> list[Row]:
    """Run both recipes for each language."""
    lid = str(shared_data() / "lid/lid.176.ftz")
    web = [f"inputs.crawl={crawl}", f"inputs.language_model={model or lid}"]
    every_page = [f"language=[{','.join(LANGUAGES)}]", "page_language.languages=[]"]
    run = run_until("filter", "web", [*web, *every_page], folder / "web-list")
    listed = read_verdicts(run, "extract")
    rejected = [
        each for each in read_port(run, "extract", "rejected") if each.metadata["rejected_by"] == "language"
    ]
    texts = [*read_port(run, "extract", "documents"), *rejected]
    path = folder / "texts.jsonl"
    path.write_text("".join(json.dumps({"id": text.id, "text": text.text}) + "\n" for text in texts))
    rows = []
    for label, code in LANGUAGES.items():
        single = run_until("filter", "web", [*web, f"language={label}"], folder / f"web-{label}")
        identifier = (
            {"model_path": model} if model else {"model_path": lid, "label": label, "threshold": 0.65}
        )
        overrides = [
            f"inputs.crawl={path}",
            "jobs.extract.config.blocks=[]",
            "jobs.extract.inputs={source: crawl}",
            f"jobs.language.config={json.dumps({'language': code, **identifier})}",
            "jobs.filter.inputs.documents=language.documents",
        ]
        peer = run_until("filter", "fineweb-2", overrides, folder / f"fineweb-2-{label}")
        rows += compare(
            label, texts, read_verdicts(single, "extract"), listed, read_verdicts(peer, "language")
        )
    return rows


def train(label: str, crawl: str, num_steps: int, folder: Path) -> Row:
    """Pretrain from the WARC files; the row has the fall of the held-out loss after the first quarter."""
    overrides = [
        f"language={label}",
        f"inputs.documents={crawl}",
        f"inputs.conversations={shared_data() / 'alignment/conversations.jsonl.gz'}",
        "budget+={minutes: 3, cpus: 1}",
        f"jobs.train.config+={{num_steps: {num_steps}, heldout_every_steps: {num_steps // 4}}}",
        # Otherwise a model may start from bigram counts, which leaves so few steps nothing to add.
        "jobs.train.config+={bigram_init_steps: 0, log_every_steps: 1}",
    ]
    run = run_until("train", "chat-model", overrides, folder / f"chat-model-{label}")
    curve = [row for row in tokenmill.open_run(run).metrics("train") if row.get("heldout_loss") is not None]
    print(f"{label}: held-out loss by step", {row["step"]: round(row["heldout_loss"], 2) for row in curve})
    first, last = curve[0]["heldout_loss"], curve[-1]["heldout_loss"]
    work = f"{label}, fall of the held-out loss from step {curve[0]['step']} to {curve[-1]['step']}"
    return new_row(
        work, first - last, "nats", 2, first=round(first, 2), last=round(last, 2), at_least=MIN_LOSS_DROP
    )


def main() -> int:
    """Compare, train and print."""
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=("decisions", "training"), help="one of the two parts")
    parser.add_argument("--model", default="", help="GlotLID's file, for the decisions")
    parser.add_argument("--steps", type=int, default=80, help="of each training")
    parser.add_argument("--work", type=Path, help="folder in which the runs are kept")
    options = parser.parse_args()
    if not shared_data().is_dir():
        parser.error(f"{shared_data()} is missing; run tools/make_test_data")
    crawl = f"{shared_data()}/crawl-data/*/segments/*/warc/*.warc.gz"
    rows = []
    with work_folder(options.work) as folder:
        if options.only != "training":
            rows += compare_decisions(crawl, options.model, folder)
        if options.only != "decisions":
            rows += [train(label, crawl, options.steps, folder) for label in LANGUAGES]
    return report("compare_languages", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
