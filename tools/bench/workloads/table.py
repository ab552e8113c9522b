"""The workloads by name. A limit and an aim are ratios of our figure to that of the reference."""

import operator
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from tools.bench.workloads import data_sides as data
from tools.bench.workloads import model_sides as models
from tools.bench.workloads import training_sides as training
from tools.bench.workloads.runner import Bench, Outcome, Side, Sizes, Workload, within

MAX_PROCESS_MB = 500
MAX_PLAN_ERROR = 2.0
"""The factor by which a measured cost may differ from the plan's, which is the same for every processor."""
MIN_SAME_PAGES = 0.99
ONE_MODEL = Sizes(0, 1, "model of 135M")
ONE_TOKEN = Sizes(1, 1, "token")
CORPORA = {"long": Sizes(3, 100_000, "rows of 3 kB"), "short": Sizes(3, 1_000_000, "rows of 150 B")}
TEXT_LIMITS = {
    ("tokens", "long"): (1.3, 1.0),
    ("tokens", "short"): (1.7, 1.0),
    ("dedup", "long"): (0.7, 0.5),
    ("dedup", "short"): (1.1, 0.9),
}
WHOLE_TEXT_LIMITS = {
    ("tokens", "long"): 2.5,
    ("tokens", "short"): 3.0,
    ("dedup", "long"): 1.1,
    ("dedup", "short"): 2.8,
}
MAX_GROWTH = 11
"""The factor by which ten times the input may raise the time."""
TEXT_PEERS = {
    "tokens": (data.tokenize, "a script with gigatoken", "", operator.eq),
    "dedup": (data.deduplicate, "Daft's MinHash, which checks no candidates", "daft", within(0.05)),
}


def vary(side: Callable[..., Outcome], ours: object = True, theirs: object = False) -> tuple[Side, Side]:
    """Return two sides that differ in their first setting."""
    return partial(side, ours), partial(side, theirs)


def is_unrelated(ours: object, theirs: object) -> bool:
    """Accept the results of two sides that do different work on purpose. Neither result may be empty."""
    return True


def keeps_as_much(ours: list[int], theirs: list[int]) -> bool:
    """Return whether another pipeline keeps at least nine tenths as many tokens."""
    return ours[0] >= 0.9 * theirs[0]


def keeps_same_pages(ours: set[Any], theirs: set[Any]) -> bool:
    """Return whether two runs keep almost the same pages, with the same texts."""
    return len(ours & theirs) >= MIN_SAME_PAGES * max(len(ours), len(theirs))


def compare_examples(num_exchanges: int, has_tools: bool, num_rows: int, at_most: float) -> Workload:
    """Return a row of the preparation of examples for SFT."""
    own, peer = (partial(side, num_exchanges, has_tools) for side in (data.own_examples, data.peer_examples))
    return Workload(
        own, peer, "transformers with datasets.map", Sizes(3, num_rows, "conversations"), at_most, 0.5
    )


def compare_texts(recipe: str, length: str, ending: str) -> Workload:
    """Return a row of ``tokens`` or ``dedup``."""
    side, over, peer, agree = TEXT_PEERS[recipe]
    at_most, aim = TEXT_LIMITS[recipe, length]
    sides = vary(partial(side, length, ending))
    return Workload(
        *sides, over, CORPORA[length], at_most, aim, agree=agree, peer=peer, max_mb=MAX_PROCESS_MB
    )


def compare_whole_texts(recipe: str, length: str, ending: str) -> Workload:
    """Return the same row for the whole command, with its start-up and two workers."""
    own, peer = vary(partial(TEXT_PEERS[recipe][0], length, ending, is_whole=True))
    row = compare_texts(recipe, length, ending)
    at_most = WHOLE_TEXT_LIMITS[recipe, length]
    return replace(row, own=own, reference=peer, at_most=at_most, aim=None, is_marginal=False)


def compare_growth(recipe: str, length: str) -> Workload:
    """Return a row of ``tokens`` or ``dedup`` against the same command on a tenth of the rows."""
    own = compare_whole_texts(recipe, length, "jsonl").own
    sizes = CORPORA[length]

    def run_tenth(bench: Bench, size: int) -> Outcome:
        return own(bench, max(size // 10, sizes.tiny))

    return Workload(
        own, run_tenth, "a tenth of the rows", sizes, MAX_GROWTH, agree=operator.ge, is_marginal=False
    )


def compare_crawl(own: Side, num_pages: int, **fields: Any) -> Workload:
    """Return a row against datatrove, which keeps slightly different texts with its older trafilatura."""
    fields = {"agree": within(0.1), "peer": "datatrove", "max_mb": MAX_PROCESS_MB, **fields}
    return Workload(
        own, data.datatrove_crawl, "FineWeb's steps in datatrove", Sizes(10, num_pages, "pages"), **fields
    )


def compare_dump(recipe: str) -> Workload:
    """Return a row that checks the planned cost of a dump against the marginal time on the real crawl."""
    sides = partial(data.own_crawl, recipe, is_mixed=False), partial(data.planned_crawl, recipe)
    sizes = Sizes(10, 1215, "pages")
    return Workload(
        *sides, "the plan", sizes, MAX_PLAN_ERROR, at_least=1 / MAX_PLAN_ERROR, agree=is_unrelated
    )


def compare_pretraining(model: str, is_compiled: bool, sizes: Sizes, **fields: Any) -> Workload:
    """Return a row against nanoGPT, whose model must have the same size apart from our biases."""
    sides = (
        partial(training.own_pretraining, model, is_compiled),
        partial(training.peer_pretraining, is_compiled),
    )
    return Workload(*sides, "nanoGPT", sizes, agree=within(0.01), peer="nanoGPT", **fields)


def compare_fine_tuning(method: str, num_steps: int, **fields: Any) -> Workload:
    """Return a row against TRL."""
    sides = partial(training.own_fine_tuning, method), partial(training.peer_fine_tuning, method)
    return Workload(*sides, "TRL", Sizes(1, num_steps, "steps"), peer="trl", **fields)


def compare_first_token(ours: str, theirs: str, **fields: Any) -> Workload:
    """Return a row of the wait for a first token."""
    sides = vary(models.wait_for_token, ours, theirs)
    fields |= {"figure": "first_output_seconds", "is_marginal": False, "through": "command"}
    return Workload(*sides, theirs, ONE_TOKEN, **fields)


# The formatter would give each value a line of its own.
# fmt: off
WORKLOADS = {
    # Users' own data
    "examples-40": compare_examples(40, False, 120, 1.0),
    "examples-40-tools": compare_examples(40, True, 120, 1.0),
    "examples-2": compare_examples(2, False, 10_000, 1.3),
    "xlsx": Workload(
        *vary(data.read_table, "xlsx", "csv"), "the same rows as CSV", Sizes(3, 50_000, "rows"), 4, 2),
    "curly-quotes": Workload(
        *vary(data.clean_prose, "curly", "straight"), "the same text with straight quotes",
        Sizes(3, 5000, "rows of 3 kB"), 1.2, 1.05),
    "kenlm": Workload(*vary(data.score_perplexity), "kenlm alone", Sizes(3, 10_000, "rows of 3 kB"), 4, 2),
    "pdf": Workload(  # we drop the running heads
        *vary(data.read_pdf), "pypdfium2's raw text", Sizes(1, 640, "pages"), 6, 3, agree=within(0.1)),

    # Options of the data recipes, against the same command without them
    "checked-dedup": Workload(
        *vary(data.check_copies, 2, 0), "as many rows, of which none is a copy",
        Sizes(3, 20_000, "rows of 3 kB"), agree=operator.lt),
    "decontamination": Workload(
        *vary(data.decontaminate), "documents without --evaluation-sets", Sizes(3, 3000, "rows of 3 kB"),
        agree=operator.lt),
    "filter": Workload(*vary(data.filter_rows), "dedup without --filter", Sizes(3, 100_000, "rows")),
    "remove-pii": Workload(
        *vary(data.remove_pii), "documents without --remove-pii", Sizes(3, 20_000, "rows"),
        agree=lambda ours, theirs: ours == [theirs[0], 0] and theirs[1] > 0),
    "sources": Workload(
        *vary(data.tokenize_sources), "the same files as one source", Sizes(30, 500_000, "rows of 150 B")),

    # Large corpora and crawls
    **{
        f"{recipe}-{length}-{ending}": compare_texts(recipe, length, ending)
        for recipe, length in TEXT_LIMITS for ending in ("jsonl", "parquet")
    },
    **{
        f"whole-{recipe}-{length}-{ending}": compare_whole_texts(recipe, length, ending)
        for recipe, length in TEXT_LIMITS for ending in ("jsonl", "parquet")
    },
    **{f"growth-{recipe}-{length}": compare_growth(recipe, length) for recipe, length in TEXT_LIMITS},
    **{
        f"huge-{recipe}": Workload(
            partial(data.run_huge_rows, recipe), None, "", Sizes(5, 5, "rows of 10 MB"),
            figure="peak_mb", is_marginal=False, max_mb=MAX_PROCESS_MB)
        for recipe in TEXT_PEERS
    },
    "bpe-encoding": Workload(
        partial(data.encode, "tokenmill", True), partial(data.encode, "tokenizers", True),
        "the package tokenizers, with GPT-2's", Sizes(3, 15_000, "rows of 3 kB"), 0.125, 0.1,
        through="script"),
    "encode-tokenizers": Workload(
        partial(data.encode, "tokenmill", False), partial(data.encode, "tokenizers", False),
        "the package tokenizers", Sizes(3, 5000, "rows of 3 kB"), 0.5, 0.1, through="script"),
    "encode-gpt2": Workload(  # its limit is meant for byte-level tokenizers
        *vary(partial(data.encode, "tokenmill"), False, True), "our encoder with GPT-2's tokenizer",
        Sizes(3, 15_000, "rows of 3 kB"), 3, 1.5, agree=is_unrelated, through="script"),
    "fineweb": compare_crawl(partial(data.own_crawl, "fineweb"), 640, at_most=0.42, aim=0.25),
    "fineweb-language-first": compare_crawl(
        partial(data.own_crawl, "fineweb", language_first=True), 640, at_most=0.33, aim=0.17),
    "fineweb-same-pages": Workload(
        partial(data.keep_pages, language_first=True), data.keep_pages, "fineweb without --language-first",
        Sizes(10, 640, "pages"), agree=keeps_same_pages),
    "fineweb-with-manuals": compare_crawl(partial(data.own_crawl, "fineweb"), 4485),
    "web-with-manuals": compare_crawl(
        partial(data.own_crawl, "web"), 4485, at_most=0.071, agree=keeps_as_much),
    "web-script": Workload(
        partial(data.own_crawl, "web"), data.plain_crawl, "a script with Resiliparse",
        Sizes(10, 1603, "pages"), 1.1, agree=is_unrelated, peer="daft",
        is_marginal=False, max_mb=MAX_PROCESS_MB),
    "datatrove-script": Workload(
        *vary(data.run_datatrove_script), "the same script under datatrove", Sizes(10, 161, "pages"), 1.1,
        is_marginal=False, through="command"),
    "dump-fineweb": compare_dump("fineweb"),
    "dump-web": compare_dump("web"),

    # Training
    "pretraining": compare_pretraining("gpt2", False, Sizes(10, 100, "steps"), at_most=1.05, aim=0.65),
    "pretraining-llama": compare_pretraining("llama", False, Sizes(10, 100, "steps")),
    "pretraining-compiled": compare_pretraining(
        "gpt2", True, Sizes(2, 200, "steps"), at_most=1, is_marginal=False),
    "1f1b": Workload(
        *vary(training.train_pipeline), "torchtitan", Sizes(2, 24, "steps"), 1.05, 0.65,
        agree=training.has_same_losses, peer="torchtitan", through="command"),
    "sft": compare_fine_tuning("sft", 12, at_most=0.48, aim=0.33, agree=within(0.01)),
    "dpo": compare_fine_tuning("dpo", 16, agree=within(0.01)),
    "rloo": compare_fine_tuning("rloo", 12, agree=training.has_similar_lengths),

    # Evaluation, inference and export
    "evaluation": Workload(
        models.own_evaluation, models.peer_evaluation, "lm-evaluation-harness", Sizes(4, 400, "questions"),
        agree=within(1e-9)),
    "clean-scores": Workload(
        *vary(models.find_seen_items), "a script with a set of 12-grams", Sizes(3, 8000, "rows of 3 kB")),
    "best-answers": Workload(  # a question has no best answer if all of its samples were cut off
        *vary(models.sample_answers), "the same samples without a judge", Sizes(2, 24, "questions"),
        agree=lambda ours, theirs: ours <= theirs / 4),
    "decoding": Workload(
        models.own_decoding, models.peer_decoding, "llama.cpp", Sizes(16, 1500, "tokens"),
        agree=models.is_same_decoding, peer="llama.cpp", through="command"),
    "export-memory": Workload(  # the aim is twice the largest tensor
        models.export_model, models.weigh_model, "the size of the weights", ONE_MODEL, 1.2, 0.42,
        at_least=-1, agree=within(0.01), figure="peak_mb"),
    "lora-stages": Workload(
        *vary(models.export_adapter, 2, 1), "the adapter of one stage", ONE_MODEL, is_marginal=False),

    # Waiting times
    "wait-evaluate": Workload(
        models.wait_for_scores, None, "", Sizes(10, 10, "questions"),
        figure="wall_seconds", is_marginal=False),
    "wait-sft": Workload(
        models.wait_for_step, None, "", Sizes(12, 12, "rows"),
        figure="first_output_seconds", is_marginal=False),
    "wait-token-folder": compare_first_token("folder", "transformers"),
    "wait-token-new-file": compare_first_token("new file", "cached file"),
    "wait-token-torch": compare_first_token("cached file", "torch", at_most=1.6, aim=0.5, agree=is_unrelated),
    "wait-token-llama-cpp": compare_first_token("cached file", "llama.cpp", peer="llama.cpp"),
}
# fmt: on
