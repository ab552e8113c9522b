"""Check that a recipe with all its files on s3:// survives a failing object store.

The recipe is the quickstart's, with run folder, input, items and language model on two real servers:
SeaweedFS, which honours conditional PUTs, and rclone, which ignores them. A proxy refuses 10 % of the
requests (500, 503), resets 5 % of the connections after the server has done what was asked, delays some by
two seconds, and cuts or slows some bodies. The reference is a run on local files. Each server also runs it
without faults, for the count of requests.
"""

import argparse
import contextlib
import dataclasses
import json
import os
import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import fsspec
import yaml
from tools.lib import injection
from tools.lib.program import NO_PEER, ROOT, Row, new_row, report, timed_row
from tools.lib.quickstart_input import Prepared, prepare
from tools.lib.runs import PROCESSES, identical_row, manifest_checksums, print_versions, run_cli, write_yaml
from tools.lib.s3_proxy import Faults, Proxy
from tools.lib.s3_servers import PROGRAMS, environment, serve

from tokenmill import storage
from tokenmill.recipes.sample_data.archives import load_sources
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

MAX_REQUESTS = 1.3
"""Requests amid faults over requests without."""
SMALL_JOBS = ("extract", "filter", "signatures", "buckets", "clusters", "dedup")
"""Jobs of --small: those before the tokenizer."""
FAULTS = {"refused": 0.1, "reset": 0.05, "late": 0.02, "late_seconds": 2.0, "cut": 0.02, "slow": 0.02}


@dataclass(frozen=True, kw_only=True)
class Result:
    """Results of one run."""

    seconds: float
    """Wall time."""
    outputs: dict[str, str]
    """Job and logical name -> checksum."""
    requests: dict[str, int] = field(default_factory=dict)
    """Requests that the proxy counted, by type."""
    spoiled: dict[str, int] = field(default_factory=dict)
    """Faults, by kind."""
    attempts: Counter[str] = field(default_factory=Counter)
    """Attempts by outcome."""
    false_losers: int = 0
    """Attempts that thought they had lost and had not."""
    uploads: int = 0
    """Uploads that are neither completed nor aborted after gc."""


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--input", type=Path, help="WARC files of yours, in place of the download")
    parser.add_argument("--cache", type=Path, default=ROOT / ".cache", help="downloads of tools/quickstart")
    parser.add_argument("--servers", nargs="+", default=list(PROGRAMS), choices=list(PROGRAMS))
    parser.add_argument("--work", type=Path, default=ROOT / "runs" / "s3_faults", help="emptied first")
    parser.add_argument("--steps", type=int, default=20, help="training steps (default: %(default)s)")
    parser.add_argument("--items", type=int, default=0, help="benchmark items; 0: all (default)")
    parser.add_argument("--seed", type=int, default=1, help="of the faults (default: %(default)s)")
    parser.add_argument("--small", action="store_true", help="only the jobs before the tokenizer")
    return parser.parse_args()


def write_recipe(options: argparse.Namespace) -> Path:
    """The quickstart's recipe, or its beginning."""
    recipe = yaml.safe_load((ROOT / "configs/recipes/quickstart.yaml").read_text())
    if options.small:
        recipe["jobs"] = {name: recipe["jobs"][name] for name in SMALL_JOBS}
        del recipe["inputs"]["items"]
    else:
        recipe["jobs"]["size"]["config"]["flops"] = 5e10
        recipe["jobs"]["train"]["config"] = {
            "num_steps": options.steps,
            "schedule": {"warmup_steps": options.steps // 20},
        }
    return write_yaml(options.work / "recipe.yaml", recipe)


def run_recipe(recipe: Path, run: str, inputs: Mapping[str, object]) -> float:
    """Run it on processes; returns wall seconds."""
    args = ["run", str(recipe), "--run-dir", run, *PROCESSES, "--quiet"]
    for name, value in inputs.items():
        args += ["--set", f"inputs.{name}={json.dumps(value, ensure_ascii=False)}"]
    began = time.monotonic()
    run_cli(*args)
    return time.monotonic() - began


def local_inputs(prepared: Prepared, *, small: bool) -> dict[str, object]:
    """Inputs of the recipe as local files."""
    inputs: dict[str, object] = {
        "crawl": list(prepared.crawl),
        "language_model": str(prepared.language_model),
    }
    return inputs if small else inputs | {"items": str(prepared.items)}


def upload(prepared: Prepared, base: str, *, small: bool) -> dict[str, object]:
    """Put the inputs on the store; returns them as URLs. Names below the input's own folder stay."""
    infos = {info.url for path in prepared.crawl for info in storage.list_files(path)}
    top = os.path.commonpath([os.path.dirname(url) for url in infos])
    for url in sorted(infos):
        storage.write_atomic(f"{base}/crawl/{os.path.relpath(url, top)}", storage.read_bytes(url))
    inputs: dict[str, object] = {"crawl": f"{base}/crawl"}
    for name in ("language_model",) if small else ("language_model", "items"):
        path = getattr(prepared, name)
        storage.write_atomic(f"{base}/{path.name}", path.read_bytes())
        inputs[name] = f"{base}/{path.name}"
    return inputs


def false_losers(folder: JobFolder) -> int:
    """Attempts of a job that thought they had lost, though the record names them or none won."""
    winners = {commit["shard"]: commit["attempt"] for commit in folder.commits()}
    late = [record for record in folder.attempts() if record["outcome"] == "late"]
    return sum(winners.get(record["shard"]) in (None, record["attempt"]) for record in late)


@contextlib.contextmanager
def use_endpoint(endpoint: str) -> Iterator[None]:
    """Point this process and its children at a server."""
    storage.s3_of.cache_clear()
    try:
        with patch.dict(os.environ, environment(endpoint)):
            yield
    finally:
        storage.s3_of.cache_clear()


def run_on(name: str, options: argparse.Namespace, prepared: Prepared, recipe: Path) -> dict[str, Result]:
    """Run it on a server, without faults and with them."""
    results: dict[str, Result] = {}
    with serve(name, Path(options.work) / name) as server:
        for mode in ("calm", "faults"):
            with Proxy(server.host, server.port) as proxy, use_endpoint(proxy.endpoint):
                faults = Faults(seed=options.seed, **FAULTS) if mode == "faults" else Faults()
                base = f"s3://tokenmill-{mode}"
                fsspec.filesystem("s3", skip_instance_cache=True).mkdir(base.removeprefix("s3://"))
                inputs = upload(prepared, f"{base}/input", small=options.small)
                results[mode] = run_with_faults(proxy, faults, recipe, f"{base}/run", inputs)
            print_result(f"{name}, {mode}", results[mode])
    return results


def run_with_faults(
    proxy: Proxy, faults: Faults, recipe: Path, run: str, inputs: Mapping[str, object]
) -> Result:
    """Run the recipe with faults, then gc without them."""
    before = Counter(proxy.requests())
    injection.act(proxy.spoil, faults)
    seconds = run_recipe(recipe, run, inputs)
    requests, spoiled = Counter(proxy.requests()) - before, proxy.spoiled()
    proxy.spoil(Faults())
    run_cli("gc", run)
    folders = folders_of(run)
    outcomes = Counter(record["outcome"] for folder in folders.values() for record in folder.attempts())
    return Result(
        seconds=seconds,
        outputs=manifest_checksums(run),
        requests=dict(requests),
        spoiled=dict(spoiled),
        attempts=outcomes,
        false_losers=sum(false_losers(folder) for folder in folders.values()),
        uploads=len(storage.list_uploads(run)),
    )


def print_result(what: str, result: Result) -> None:
    """Print a summary of a run."""
    total = sum(result.requests.values())
    print(f"{what}: {len(result.outputs)} files in {result.seconds:.0f} s; attempts {dict(result.attempts)}")
    print(f"    {total} requests {result.requests}; spoiled {result.spoiled}", flush=True)


def rows_of(name: str, expected: Mapping[str, str], results: Mapping[str, Result]) -> list[Row]:
    """Lines of the result for one server."""
    rows = [
        identical_row(f"outputs on {name}, {mode}", one.outputs, expected) for mode, one in results.items()
    ]
    calm, spoiled = (sum(results[mode].requests.values()) for mode in ("calm", "faults"))
    requests = timed_row(
        f"requests on {name}, faults", spoiled, "requests", ok=spoiled <= MAX_REQUESTS * calm
    )
    losers = sum(one.false_losers for one in results.values())
    uploads = sum(one.uploads for one in results.values())
    return [
        *rows,
        new_row(f"spoiled on {name}", sum(results["faults"].spoiled.values()), "requests", at_least=1),
        requests | {"peer": calm, "ratio": round(spoiled / calm, 3), "at_most": MAX_REQUESTS},
        new_row(f"false losers on {name}", losers, "attempts", **NO_PEER, at_most=0),
        new_row(f"uploads left on {name} after gc", uploads, "uploads", **NO_PEER, at_most=0),
    ]


def main() -> int:
    """Run and compare; returns the exit code."""
    options = parse()
    shutil.rmtree(options.work, ignore_errors=True)
    options.work.mkdir(parents=True)
    sources = load_sources()
    prepared = prepare(sources, options.cache, options.input)
    if options.items:
        items = options.work / "items.jsonl"
        items.write_bytes(b"".join(prepared.items.read_bytes().splitlines(keepends=True)[: options.items]))
        prepared = dataclasses.replace(prepared, items=items)
    recipe = write_recipe(options)
    print_versions()
    print(f"faults: {FAULTS}, seed {options.seed}")
    local = str(options.work / "local")
    seconds = run_recipe(recipe, local, local_inputs(prepared, small=options.small))
    reference = Result(seconds=seconds, outputs=manifest_checksums(local))
    print_result("local files", reference)
    rows: list[Row] = []
    for name in options.servers:
        rows += rows_of(name, reference.outputs, run_on(name, options, prepared, recipe))
    return report("s3_faults", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
