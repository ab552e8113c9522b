"""Measure the headline figures, and print the table of the README and of docs/reference/performance.md.

    python -m tools.bench.headlines --peers PEERS --work FOLDER --write
    python -m tools.bench.headlines --peers PEERS --tiny --only evaluation

It needs the data of tools/make_test_data, the Hub, and apt-get. The part `faults` needs root and SLURM.
trafilatura and lm-evaluation-harness are those of this environment. These commands make the other peers:

    git clone https://github.com/karpathy/nanoGPT PEERS/nanoGPT
    git clone https://github.com/ggml-org/llama.cpp PEERS/llama.cpp
    cmake -S PEERS/llama.cpp -B PEERS/llama.cpp/build -DCMAKE_BUILD_TYPE=Release
    cmake --build PEERS/llama.cpp/build -t llama-completion
    python -m venv PEERS/trl PEERS/datatrove PEERS/torchtitan
    PEERS/trl/bin/pip install -c constraints.txt trl torch
    PEERS/torchtitan/bin/pip install -c constraints.txt torchtitan==0.3.0 torch triton
    PEERS/datatrove/bin/pip install 'datatrove[io,processing]==0.10.1' spacy 'tokenizers<1' lxml_html_clean

Each timed command runs at a small size and a large size. Their difference gives the steady rate. A row is ok
if both sides did the same work, and if start-up is under a quarter of the large run on both sides. Only SFT
also has a limit for its speed.

--work keeps each part whose rows are ok, until src/, configs/, the processor or the part's peer changes;
delete PART.json to measure a part again. After an edit that cannot change a speed, pass --keep-older-parts.
Calls with --only can share that folder at the same time, and a last call without it prints the whole table.
"""

import argparse
import fcntl
import hashlib
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from importlib.metadata import distributions, version
from pathlib import Path

from tools.bench.headlines import crawl, decoding, fine_tuning, parts, pretraining, table
from tools.bench.headlines.timing import Setting
from tools.lib.program import ROOT, Row, format_row, machine, new_parser, report, shared_data, work_folder

import tokenmill

PARTS: dict[str, tuple[Callable[[Setting], Iterator[Row]], str]] = {
    "crawl": (crawl.measure_crawl, "datatrove"),
    "dump": (crawl.measure_dump, ""),
    "extraction": (parts.measure_extraction, "trafilatura"),
    "pretraining": (pretraining.measure_one_process, "nanoGPT"),
    "two-ranks": (pretraining.measure_two_ranks, "torchtitan"),
    **{method: (partial(fine_tuning.measure_method, method), "TRL") for method in fine_tuning.METHODS},
    "evaluation": (parts.measure_evaluation, "lm-eval"),
    "decoding": (decoding.measure_decoding, "llama.cpp"),
    "faults": (parts.measure_faults, ""),
}
"""Name -> its function and its peer."""
SOURCE = ("src", "configs")


def git(*words: str, folder: Path = ROOT) -> str:
    """Return the output of a git command."""
    return subprocess.check_output(["git", "-C", folder, *words], text=True).strip()


def hash_source() -> str:
    """Return a checksum of the measured code, committed or not."""
    digest = hashlib.sha256()
    for name in sorted(git("ls-files", "--cached", "--others", "--exclude-standard", *SOURCE).splitlines()):
        if (ROOT / name).is_file():
            digest.update(name.encode() + (ROOT / name).read_bytes())
    return digest.hexdigest()


def read_llama_cpp_commit(program: Path) -> str:
    """Return the commit from which llama.cpp was built; exits if the program is missing."""
    if not program.exists():
        sys.exit(f"error: {program} is missing, a program of llama.cpp; --help shows how to make it")
    printed = subprocess.check_output([program, "--version"], stderr=subprocess.STDOUT, text=True)
    commits = re.findall(r"\b[0-9a-f]{7,40}\b", printed)
    return commits[0][:8] if commits else "of an unknown commit"


def describe_commit() -> str:
    """Return the commit of the measured code, and say if the code has changes that are not committed."""
    commit = git("rev-parse", "--short=8", "HEAD")
    return f"{commit} with changes" if git("status", "--porcelain", *SOURCE) else commit


def describe_peer(name: str, peers: Path) -> str:
    """Return a peer's name with its version; exits if it is missing."""
    if not name:
        return ""
    if name == "nanoGPT":
        if not (peers / name / ".git").exists():
            sys.exit(f"error: {peers / name} is no clone of nanoGPT; --help shows how to make it")
        return f"{name} {git('rev-parse', '--short=8', 'HEAD', folder=peers / name)}"
    if name == "llama.cpp":
        return f"{name} {read_llama_cpp_commit(decoding.locate_program(peers))}"
    environment = peers / name.lower() if name in ("datatrove", "TRL", "torchtitan") else Path(sys.prefix)
    paths = list(map(str, environment.glob("lib/*/site-packages")))
    versions = {found.name.replace("_", "-"): found.version for found in distributions(path=paths)}
    if name.lower() not in versions:
        sys.exit(f"error: the environment {environment} lacks {name}; --help shows how to make it")
    if name in ("TRL", "torchtitan") and versions.get("torch") != version("torch"):
        sys.exit(f"error: {environment} has torch {versions.get('torch')}; install ours, {version('torch')}")
    return f"{name} {versions[name.lower()]}"


def obtain_rows(name: str, peer: str, source: str, options: argparse.Namespace) -> list[Row]:
    """Return the kept rows of a part if they still hold, or else measure and keep them."""
    conditions = {"source": source, "machine": machine(), "peer": peer, "tiny": options.tiny}
    path = options.work / f"{name}.json"
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another call may be measuring this part
        if path.exists():
            kept = json.loads(path.read_text())
            if options.keep_older_parts:
                kept["conditions"]["source"] = source
            if kept["conditions"] == conditions and all(row["ok"] for row in kept["rows"]):
                print(f"{name}: kept in {path}", flush=True)
                return list(kept["rows"])
        print(f"{name}: measuring", flush=True)
        with work_folder(options.work / name) as folder:
            setting = Setting(folder=folder, peers=options.peers.resolve(), is_tiny=options.tiny)
            commit = describe_commit()
            rows = []
            for row in PARTS[name][0](setting):
                print(format_row(row), row.get("checked", ""), flush=True)
                rows.append(row | {"peer_name": peer, "commit": commit})
        if hash_source() != source:
            sys.exit(f"error: src/ or configs/ changed while {name} was measured; repeat the command")
        draft = path.with_suffix(".new")
        draft.write_text(json.dumps({"conditions": conditions, "rows": rows}))
        draft.replace(path)
    return rows


def main() -> int:
    """Print the table and the JSON line."""
    parser = new_parser(__doc__)
    parser.add_argument("--peers", type=Path, required=True, help="folder with the peers, as above")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS), help="parts (all)")
    parser.add_argument("--work", type=Path, help="folder that keeps finished parts")
    parser.add_argument(
        "--keep-older-parts", action="store_true", help="also keep parts that measured an earlier commit"
    )
    parser.add_argument("--tiny", action="store_true", help="only try the program; its figures mean nothing")
    parser.add_argument("--write", action="store_true", help="put the table into both pages")
    options = parser.parse_args()
    if options.write and (options.tiny or set(options.only) != set(PARTS)):
        parser.error("--write needs all parts at their full size; leave out --only and --tiny")
    peers = {name: describe_peer(PARTS[name][1], options.peers) for name in PARTS if name in options.only}
    if not shared_data().is_dir():
        parser.error(f"{shared_data()} is missing; run tools/make_test_data")
    if options.write and git("status", "--porcelain", *SOURCE):
        parser.error("--write names the measured commit; commit your changes of src/ and configs/ first")
    source = hash_source()
    with work_folder(options.work) as options.work:
        rows = [row for name, peer in peers.items() for row in obtain_rows(name, peer, source, options)]
    processor, python, _ = machine().split("; ")
    commits = list(dict.fromkeys(row["commit"] for row in rows))
    label = "commit" if len(commits) == 1 else "commits"
    caption = f"Measured with tokenmill {tokenmill.__version__} ({label} {', '.join(commits)}), {python} and "
    caption += f"torch {version('torch')}, on {processor}."
    blocks = table.format_blocks(rows, caption)
    print("", *filter(None, blocks.values()), sep="\n\n")
    if options.write and all(row["ok"] for row in rows):
        table.write_pages(ROOT, blocks)
    elif options.write:
        print("error: no page is written, since a row is not ok", file=sys.stderr)
    return report("headlines", rows)


if __name__ == "__main__":
    sys.exit(main())
