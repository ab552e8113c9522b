"""The recipes ``fineweb`` and ``web`` against datatrove, and their measured cost against that of ``plan``."""

import json
import math
import subprocess
import tempfile
from collections.abc import Iterator
from functools import partial
from itertools import islice
from pathlib import Path

from huggingface_hub import hf_hub_download
from tools.bench.data.crawl import HTML_BYTES, build_crawl, crawled_pages
from tools.bench.data.recipe import count_tokens, run_recipe
from tools.bench.dump.corpus import write_holes
from tools.bench.headlines.parts import DATA, HERE, compile_kernels
from tools.bench.headlines.timing import Setting, Side, Sizes, speed_row, time_sides
from tools.lib.meter import ONE_THREAD, Usage, measure
from tools.lib.program import ROOT, TOKENMILL, Row, new_row

from tokenmill.data.classifiers import language_id

RECIPES = ("fineweb", "web")
NUM_SAMPLE_PAGES = 10
NUM_TINY_PAGES = 40
MAX_TOKEN_DIFFERENCE = 0.1
"""The two sides have different releases of trafilatura, so their texts are not equal."""
MAX_TINY_TOKEN_DIFFERENCE = 0.25
"""In a tiny crawl, a single page weighs much."""
DUMP_BYTES = 90e12
MAX_PLAN_ERROR = 2.0
"""The factor by which a measured cost may differ from the plan's, which is the same for every processor."""


class Crawls:
    """A sample of the real crawl and a larger crawl, and the commands that turn either into tokens."""

    def __init__(self, setting: Setting, large_files: list[Path]) -> None:
        self._setting = setting
        self._out = setting.folder / "out"
        compile_kernels(*RECIPES)
        language_id.obtain(is_needed=True, setting="language_model")
        self._tokenizer = hf_hub_download("openai-community/gpt2", "tokenizer.json")
        sample = [write_sample(setting.folder, NUM_SAMPLE_PAGES)]
        self.sizes = Sizes(count_megabytes(sample), count_megabytes(large_files), "MB")
        self._files = {self.sizes.small: sample, self.sizes.large: large_files}

    def run_own(self, recipe: str, size: float) -> tuple[Usage, int]:
        """Return the usage of one of our recipes, and its number of tokens."""
        figures = run_recipe(self._out, recipe, self._files[size], self._tokenizer)
        return Usage(figures["cpu_seconds"], figures["peak_rss_bytes"] / 1e6, ""), int(figures["tokens"])

    def run_peer(self, size: float) -> tuple[Usage, int]:
        """Return the usage of FineWeb's pipeline in datatrove, and its number of tokens."""
        script = ["env", *ONE_THREAD, self._setting.peers / "datatrove/bin/python", HERE / "crawl_peer.py"]
        arguments = [self._out, language_id.cache_path(), self._tokenizer, *self._files[size]]
        usage = measure([*script, *arguments], self._out)
        return usage, count_tokens(self._out / "tokens", "*.ds")


def list_real_files() -> list[Path]:
    """Return the WARC files of the real crawl."""
    return sorted(DATA.glob("crawl-data/**/*.warc.gz"))


def write_sample(folder: Path, num_pages: int) -> Path:
    """Write the first pages of the real crawl to a WARC file."""
    path = folder / f"sample-{num_pages}.warc.gz"
    pages = islice(crawled_pages(list_real_files()[0]), num_pages)
    path.write_bytes(b"".join(page.records for page in pages))
    return path


def count_megabytes(files: list[Path]) -> float:
    """Return the stored size of some files."""
    return sum(path.stat().st_size for path in files) / 1e6


def measure_crawl(setting: Setting) -> Iterator[Row]:
    """Yield the rows of both recipes against FineWeb's pipeline in datatrove.

    Manuals fill up the real pages, which alone would take ``web`` little longer than its start-up.
    """
    if setting.is_tiny:
        files = [write_sample(setting.folder, NUM_TINY_PAGES)]
    else:
        files = build_crawl(ROOT / ".cache/bench-data", HTML_BYTES)
    crawls = Crawls(setting, files)
    sides: list[Side[int]] = [*(partial(crawls.run_own, recipe) for recipe in RECIPES), crawls.run_peer]
    fineweb, web, peer = time_sides(sides, crawls.sizes)
    tolerance = MAX_TINY_TOKEN_DIFFERENCE if setting.is_tiny else MAX_TOKEN_DIFFERENCE
    work = f"`fineweb`: {crawls.sizes.large:.0f} MB of WARC files to tokens"
    is_close = math.isclose(fineweb.result, peer.result, rel_tol=tolerance)
    yield speed_row(work, fineweb, peer, setting, is_same_work=is_close)
    keeps_as_much = web.result >= (1 - tolerance) * peer.result
    yield speed_row(
        "`web`, a different pipeline, on those files", web, peer, setting, is_same_work=keeps_as_much
    )


def plan_dump(recipe: str) -> float:
    """Return the core-hours that ``tokenmill plan`` estimates for a whole dump."""
    with tempfile.TemporaryDirectory() as name:
        holes = write_holes(Path(name, "dump"), ".warc.gz", DUMP_BYTES)
        command = [TOKENMILL, "plan", recipe, "--data", str(holes), "--run-dir", f"{name}/run", "--json"]
        done = subprocess.run(command, capture_output=True, check=True)
    return float(json.loads(done.stdout)["typical_core_hours"])


def measure_dump(setting: Setting) -> Iterator[Row]:
    """Yield each recipe's planned cost of a dump. The steady rate on the real crawl must confirm it."""
    files = [write_sample(setting.folder, NUM_TINY_PAGES)] if setting.is_tiny else list_real_files()
    crawls = Crawls(setting, files)
    timings = time_sides([partial(crawls.run_own, recipe) for recipe in RECIPES], crawls.sizes)
    for recipe, timing in zip(RECIPES, timings, strict=True):
        planned = plan_dump(recipe)
        ratio = timing.steady_seconds * DUMP_BYTES / 1e6 / 3600 / planned
        is_ok = setting.is_tiny or 1 / MAX_PLAN_ERROR <= ratio <= MAX_PLAN_ERROR
        yield new_row(f"`{recipe}`", planned, "core-hours", 0, ratio=round(ratio, 2), ok=is_ok)
