"""Compare whole commands with plain scripts, Daft, datatrove and nanoGPT.

    python -m tools.bench.commands DATA --peer VENV/bin/python --datatrove VENV/bin/python --nanogpt CHECKOUT
    python -m tools.bench.commands DATA --peer VENV/bin/python --only tokens dedup --formats jsonl --rounds 1
    python -m tools.bench.commands DATA --peer VENV/bin/python --only tokens --marginal --sizes short
    python -m tools.bench.commands DATA --nanogpt CHECKOUT --only train --modes eager compiled

A time is the CPU time of all processes of a command, with warm caches, as the median of the rounds. In each
round the two sides take turns. A marginal time leaves out start-up: it is the time for the large input minus
the time for three rows. peer.py has the baselines, and says what they leave out. Their
environment needs daft, rensa, gigatoken, orjson, zstandard, fastwarc, resiliparse and fasttext.
The datatrove script runs in this one, which then needs warcio, faust-cchardet, python-magic, fasteners and
fasttext-numpy2-wheel. nanogpt.py says what is equal in the two training runs.
"""

import argparse
import gzip
import shutil
import statistics
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from huggingface_hub import hf_hub_download
from tools.bench.commands import nanogpt
from tools.bench.commands.fineweb import compare_fineweb
from tools.bench.commands.inputs import ROWS_PER_FILE, link_copies, write_crawl, write_texts, write_three_rows
from tools.lib.meter import measure
from tools.lib.program import (
    ROOT,
    TOOLS,
    Row,
    format_row,
    new_parser,
    report,
    timed_row,
    work_folder,
)
from tools.lib.runs import PROCESSES, print_versions
from tools.lib.shakespeare import split

Command = Sequence[object]
LIMITS = {("tokens", "long"): 2.5, ("tokens", "short"): 3, ("dedup", "long"): 1.1, ("dedup", "short"): 2.8}
MARGINAL_LIMITS_AND_AIMS = {
    ("tokens", "long"): (1.3, 1),
    ("tokens", "short"): (1.7, 1),
    ("dedup", "long"): (0.7, 0.5),
    ("dedup", "short"): (1.1, 0.9),
}
WORKS = ("tokens", "dedup", "web", "fineweb", "start", "datatrove", "train")
ONE_PROCESS = ("--executor", "local")
"""For marginal times: with two workers, the start-up of the second one would count as work."""
MAX_PROCESS_MB = 500


class Bench:
    """The inputs, and the commands of both sides. Every command writes to ``out``."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        self.options = options
        self.work = work
        self.out = work / "out"
        self.peak_mb = 0.0
        self.output = ""
        if set(options.only) == {"train"}:  # it needs none of the inputs below
            return
        self.tokenizer = shutil.copy(hf_hub_download("openai-community/gpt2", "tokenizer.json"), work)
        self.language_model = options.data.resolve() / "lid/lid.176.ftz"
        if not (work / "inputs-written").exists():
            write_texts(options.data, work)
            write_crawl(options.data, work)
            (work / "inputs-written").touch()
        write_three_rows(work)

    def tokenmill(self, *words: object) -> Command:
        """Return a command of this checkout."""
        source = ROOT / "src"
        return ["env", f"PYTHONPATH={source}", sys.executable, "-m", "tokenmill.cli", *words]

    def own(
        self,
        recipe: str,
        files: str,
        verb: str = "run",
        *,
        executor: Sequence[str] = PROCESSES,
    ) -> Command:
        """Return the command of a recipe for the files that match a pattern."""
        flags: list[object] = ["--data", self.work / files, "--run-dir", self.out]
        if verb == "run":
            flags += executor
        if recipe != "dedup":
            flags += ["--tokenizer", self.tokenizer]
        if recipe == "web":
            flags.append(f"--set=inputs.language_model={self.language_model}")
        return self.tokenmill(verb, recipe, *flags)

    def plain(self, recipe: str, files: str) -> Command:
        """Return the command of a recipe's baseline."""
        models = {"tokens": [self.tokenizer], "dedup": [], "web": [self.tokenizer, self.language_model]}[
            recipe
        ]
        script = TOOLS / "bench/commands/peer.py"
        return [
            self.options.peer.absolute(),
            script,
            recipe,
            self.out,
            *models,
            *sorted(self.work.glob(files)),
        ]

    def fineweb(self, files: str, *, on_tokenmill: bool = False) -> Command:
        """Return the command of FineWeb's datatrove script."""
        script = TOOLS / "bench/commands/fineweb_peer.py"
        arguments = [self.out, self.language_model, self.tokenizer, self.work, files]
        if on_tokenmill:
            return self.tokenmill("datatrove", script, "--run-dir", self.out / "run", "--", *arguments)
        return [sys.executable, script, *arguments]

    def measure(self, command: Command) -> float:
        """Return the CPU seconds of a command, and note its output and largest process; exits if it fails."""
        seconds, self.peak_mb, self.output = measure(command, self.out)
        return seconds

    def take_turns(self, *commands: Command) -> list[float]:
        """Return the median time of each command. The last one leaves its files and its peak memory."""
        rounds = [list(map(self.measure, commands)) for _ in range(self.options.rounds)]
        return [statistics.median(times) for times in zip(*rounds, strict=True)]

    def memory_row(self, work: str) -> Row:
        """Return the row of the last command's largest process."""
        return timed_row(f"{work}, largest process", self.peak_mb, "MB", 0, at_most=MAX_PROCESS_MB)


def time_row(work: str, seconds: float, peer: float, limit: float) -> Row:
    """Return the row of a time that may be at most ``limit`` times another."""
    ratio = round(seconds / peer, 3)
    return timed_row(work, seconds, "CPU seconds", 1, peer=round(peer, 1), ratio=ratio, at_most=limit)


def compare_on_texts(bench: Bench, recipe: str) -> Iterator[Row]:
    """Yield the rows of `tokens` or `dedup`."""
    for ending in bench.options.formats:  # warm the caches of both sides
        bench.measure(bench.plain(recipe, f"three.{ending}"))
        bench.measure(bench.own(recipe, f"three.{ending}"))
    for size in bench.options.sizes:
        for ending in bench.options.formats:
            yield from compare_on_files(bench, recipe, size, ending)
    if not bench.options.marginal:
        bench.measure(bench.own(recipe, "huge.jsonl"))
        yield bench.memory_row(f"{recipe}, documents of 10 MB")


def compare_marginal(bench: Bench, recipe: str, size: str, ending: str) -> Iterator[Row]:
    """Yield the rows of the marginal time, and of the largest process."""
    large = f"{size}-*.{ending}"
    if recipe == "tokens":
        large = link_copies(bench.work, large, bench.options.token_copies)
    commands = []
    for files in (f"three.{ending}", large):
        commands += [bench.plain(recipe, files), bench.own(recipe, files, executor=ONE_PROCESS)]
    peer_tiny, own_tiny, peer_large, own_large = bench.take_turns(*commands)
    work = f"{recipe}, {size}, {ending}, marginal"
    limit, aim = MARGINAL_LIMITS_AND_AIMS[recipe, size]
    yield time_row(work, own_large - own_tiny, peer_large - peer_tiny, limit) | {"aim": aim}
    yield bench.memory_row(work)


def compare_on_files(bench: Bench, recipe: str, size: str, ending: str) -> Iterator[Row]:
    """Yield the rows of `tokens` or `dedup` for one size of documents in one format."""
    name = f"{recipe}, {size}, {ending}"
    files = f"{size}-*.{ending}"
    yield from compare_marginal(bench, recipe, size, ending)
    if bench.options.marginal:
        return
    peer, own = bench.take_turns(bench.plain(recipe, files), bench.own(recipe, files))
    yield time_row(name, own, peer, LIMITS[recipe, size])
    yield bench.memory_row(name)
    if ending == bench.options.formats[-1]:
        tenth = bench.measure(bench.own(recipe, files.replace("*", "0")))
        yield time_row(f"{name}, over a tenth of it", own, tenth, 11)


def compare_web(bench: Bench) -> Iterator[Row]:
    """Yield the rows of `web`. A further GB costs the difference of two sizes, smaller ones for datatrove."""
    tenth, fifth, whole = (f"crawl-{numbers}.warc.gz" for numbers in ("0", "[01]", "*"))
    bench.measure(bench.own("web", tenth))  # warm the caches of both sides
    bench.measure(bench.plain("web", tenth))
    peer, own_tenth, own = bench.take_turns(
        bench.plain("web", whole), bench.own("web", tenth), bench.own("web", whole)
    )
    yield time_row("web", own, peer, 1.1)
    yield bench.memory_row("web")
    peer_tenth, peer_fifth = bench.take_turns(bench.fineweb(tenth), bench.fineweb(fifth))
    sizes = [len(gzip.decompress(path.read_bytes())) / 1e9 for path in sorted(bench.work.glob(whole))]
    own_per_gb = (own - own_tenth) / sum(sizes[1:])
    yield time_row("web, each further GB", own_per_gb, (peer_fifth - peer_tenth) / sizes[1], round(1 / 14, 4))


def compare_start(bench: Bench) -> Iterator[Row]:
    """Yield the rows of commands that have almost no work."""
    for verb, recipe, files in (("plan", "web", "crawl-*.warc.gz"), ("run", "dedup", "three.jsonl")):
        command = bench.own(recipe, files, verb)
        bench.measure(command)  # warm the caches
        [seconds] = bench.take_turns(command)
        yield timed_row(f"{verb} {recipe}, {files}", seconds, "CPU seconds", 1)


def compare_datatrove(bench: Bench) -> Iterator[Row]:
    """Yield the row of an unchanged datatrove script."""
    command = bench.fineweb("crawl-0.warc.gz", on_tokenmill=True)
    bench.measure(command)
    own, peer = bench.take_turns(command, bench.fineweb("crawl-0.warc.gz"))
    yield time_row("FineWeb's datatrove script, 161 pages", own, peer, 1.1)


def compare_training(bench: Bench) -> Iterator[Row]:
    """Yield the rows of a short pretraining: for each mode and model, its size and its time."""
    inputs = split(bench.options.data / "text/tinyshakespeare.jsonl.gz", bench.work / "shakespeare")
    nanogpt.write_peer_data(inputs, bench.work)
    data_run = bench.work / "shakespeare-tokens"
    shutil.rmtree(data_run, ignore_errors=True)
    bench.measure(
        bench.tokenmill("run", nanogpt.write_data_recipe(inputs, bench.work), "--run-dir", data_run)
    )
    models = bench.options.model

    def build_commands(mode: str, steps: int) -> list[Command]:
        is_compiled = nanogpt.MODES[mode]
        recipes = [
            nanogpt.write_training_recipe(data_run, model, steps, is_compiled=is_compiled) for model in models
        ]
        return [
            *(bench.tokenmill("run", recipe, "--run-dir", bench.out) for recipe in recipes),
            nanogpt.build_peer_command(bench.options.nanogpt, bench.work, steps, is_compiled=is_compiled),
        ]

    for mode in bench.options.modes:
        with nanogpt.on_one_core():
            *own_warmups, peer_warmup = build_commands(mode, 2)
            sizes = []
            for command in own_warmups:
                bench.measure(command)
                sizes.append(nanogpt.count_parameters(bench.out))
            bench.measure(peer_warmup)
            *times, peer = bench.take_turns(*build_commands(mode, nanogpt.NUM_STEPS))
        for model, num_parameters, own in zip(models, sizes, times, strict=True):
            name = f"{nanogpt.NUM_STEPS} steps of pretraining, {model}, both {mode}"
            yield nanogpt.compare_sizes(name, num_parameters, bench.output)
            yield time_row(name, own, peer, 1)


def main() -> int:
    """Print each row as it is measured, and the JSON line."""
    parser = new_parser(__doc__)
    parser.add_argument("data", type=Path, help="the outside data: text/, crawl-data/, page_types/ and lid/")
    parser.add_argument("--peer", type=Path, help="the Python of the plain scripts")
    parser.add_argument("--datatrove", type=Path, help="the Python of datatrove, for fineweb")
    parser.add_argument("--nanogpt", type=Path, help="a checkout of nanoGPT")
    parser.add_argument("--modes", nargs="+", choices=nanogpt.MODES, default=["eager"], help="of train")
    parser.add_argument("--model", nargs="+", choices=nanogpt.MODELS, default=["gpt2"], help="ours, of train")
    parser.add_argument("--only", nargs="+", choices=WORKS, default=WORKS)
    parser.add_argument("--formats", nargs="+", choices=("parquet", "jsonl"), default=("parquet", "jsonl"))
    parser.add_argument("--sizes", nargs="+", choices=ROWS_PER_FILE, default=list(ROWS_PER_FILE))
    parser.add_argument(
        "--marginal", action="store_true", help="of tokens and dedup, run only what the marginal times need"
    )
    parser.add_argument(
        "--token-copies",
        type=int,
        default=4,
        help="copies of the input in the marginal times of tokens; with one, start-up is a third of the time",
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--work", type=Path, help="a folder that keeps the inputs for the next call")
    options = parser.parse_args()
    if not options.peer and {"tokens", "dedup", "web"} & set(options.only):
        parser.error("tokens, dedup and web need --peer VENV/bin/python; --only chooses other rows")
    if not options.datatrove and "fineweb" in options.only:
        parser.error("fineweb needs --datatrove VENV/bin/python; --only chooses other rows")
    if not options.nanogpt and "train" in options.only:
        parser.error("train needs --nanogpt CHECKOUT; --only chooses other rows")
    print_versions()
    rows = []
    with work_folder(options.work) as work:
        bench = Bench(options, work)
        works = {
            "tokens": compare_on_texts(bench, "tokens"),
            "dedup": compare_on_texts(bench, "dedup"),
            "web": compare_web(bench),
            "fineweb": compare_fineweb(bench),
            "start": compare_start(bench),
            "datatrove": compare_datatrove(bench),
            "train": compare_training(bench),
        }
        for name in options.only:
            for row in works[name]:
                print(format_row(row), flush=True)
                rows.append(row)
    return report("commands", rows)


if __name__ == "__main__":
    sys.exit(main())
