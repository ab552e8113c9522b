"""Compare the time of whole commands with a peer's, or with tokenmill's own on an easier input.

    python -m tools.bench.workloads --list
    python -m tools.bench.workloads xlsx 'examples-*' --work .cache/workloads
    python -m tools.bench.workloads filter remove-pii --through python --scale 0.2
    python -m tools.bench.workloads --peers PEERS --scale 0     # only try every row

The rows that call tokenmill in only one way ignore --through. The field `through` says how each row did it.

table.py has the rows. Each side runs on a tiny and on a large input, in turns with the other side, and the
median of the rounds counts. The tiny input gives the fixed cost, and the difference is the marginal cost.
Times cover all processes, and memory is the peak of the largest one. A row is ok if both sides did the same
work, and if its ratio is within its limit. Rows of wall time need an idle machine.

It needs Linux, the data of tools/make_test_data, the Hub, and apt-get. Run `tokenmill compile` first.
--list names the peer that a row needs. These commands make the peers:

    git clone https://github.com/karpathy/nanoGPT PEERS/nanoGPT
    git clone https://github.com/ggml-org/llama.cpp PEERS/llama.cpp
    cmake -S PEERS/llama.cpp -B PEERS/llama.cpp/build -DCMAKE_BUILD_TYPE=Release
    cmake --build PEERS/llama.cpp/build -t llama-completion
    python -m venv PEERS/trl PEERS/datatrove PEERS/torchtitan PEERS/daft
    PEERS/trl/bin/pip install -c constraints.txt trl torch
    PEERS/torchtitan/bin/pip install torchtitan==0.3.0 torch==2.13.0 triton==3.7.1
    PEERS/datatrove/bin/pip install 'datatrove[io,processing]==0.10.1' spacy 'tokenizers<1' lxml_html_clean
    PEERS/daft/bin/pip install daft rensa gigatoken orjson zstandard fastwarc resiliparse fasttext

torchtitan needs an older `datasets` than constraints.txt allows. The row datatrove-script runs in this
environment, which then needs warcio, faust-cchardet, python-magic, fasteners and fasttext-numpy2-wheel.

Results of 'encode-*' --tokenizer FILE.json, which encodes and compares the ids with those of `tokenizers`.
They are the medians of three rounds on 16 MB of English prose and LaTeX, on a busy AMD EPYC core. Each round
starts with an empty word cache.

    tokenizer             MB per CPU second  time, relative to
    GPT-2                 52
    SmolLM2               45                 GPT-2: 1.2
    Llama 3               59                 GPT-2: 0.9
    Qwen 2                46                 GPT-2: 1.1
    Mistral's Tekken      49                 GPT-2: 1.1
    DeepSeek V4           36                 GPT-2: 1.5
    OLMo 1                67                 GPT-2: 0.8
    OLMo 2                59                 GPT-2: 0.9
    gpt-oss (o200k_base)  49                 GPT-2: 1.1
    Llama 2               17                 tokenizers: 0.16
    Mistral 7B v0.3       19                 tokenizers: 0.17
    Gemma 4               15                 tokenizers: 0.14

The files of Llama, Qwen and Gemma were converted from llama.cpp's test vocabularies, and those of Mistral and
gpt-oss from their own formats. The files of Gemma 1 to 3, Qwen 3, SmolLM3 and DeepSeek V3 were not measured.
"""

import fnmatch
import subprocess
import sys
from importlib.metadata import distributions, version
from pathlib import Path

from tools.bench.workloads.runner import Bench, measure_workload
from tools.bench.workloads.table import WORKLOADS
from tools.lib.program import Row, format_row, machine, new_parser, report, shared_data, work_folder
from tools.lib.runs import print_versions


def describe_peer(name: str, peers: Path) -> str:
    """Return a peer's name with its version; exits if it is missing, or has another torch than ours."""
    folder = peers / name
    if (folder / ".git").exists():
        commit = subprocess.check_output(["git", "-C", folder, "rev-parse", "--short=8", "HEAD"], text=True)
        return f"{name} {commit.strip()}"
    paths = list(map(str, folder.glob("lib/*/site-packages")))
    versions = {found.name: found.version for found in distributions(path=paths)}
    if name not in versions:
        sys.exit(f"error: {folder} lacks {name}; --help shows how to make it")
    if versions.get("torch", version("torch")) != version("torch"):
        sys.exit(f"error: {folder} has torch {versions['torch']}; install ours, {version('torch')}")
    return f"{name} {versions[name]}"


def describe_row(row: Row) -> str:
    """Return a row as text, with a line for each side."""
    lines = [format_row(row) + (f", aim {row['aim']:g}" if row.get("aim") else "")]
    if not row["is_same_work"]:
        lines.append(f"    the sides did different work: {row['results']}")
    for index, whole in enumerate(row.get("whole", ())):
        side = row["over"] if index else f"tokenmill, {row['size']}"
        fixed = f", of which {row['fixed'][index]['cpu_seconds']} are fixed" if "fixed" in row else ""
        costs = f"{whole['cpu_seconds']} CPU seconds{fixed}; {whole['wall_seconds']} s on the clock"
        lines.append(f"    {side}: {costs}; {whole['peak_mb']:.0f} MB")
    return "\n".join(lines)


def main() -> int:
    """Print each row as it is measured, and the JSON line."""
    parser = new_parser(__doc__)
    parser.add_argument("rows", nargs="*", default=["*"], help="names or patterns of rows (all)")
    parser.add_argument("--list", action="store_true", help="only list the rows")
    parser.add_argument("--peers", type=Path, default=Path("peers"), help="folder with the peers, as above")
    parser.add_argument("--through", choices=("command", "python"), default="command", help="how to call us")
    parser.add_argument("--scale", type=float, default=1.0, help="factor of the large inputs; 0 only tries")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each side (%(default)s)")
    parser.add_argument("--tokenizer", type=Path, help="the tokenizer.json of the rows encode-* (GPT-2's)")
    parser.add_argument("--work", type=Path, help="a folder that keeps the inputs for the next call")
    options = parser.parse_args()
    if options.rounds < 1 or options.scale < 0:
        parser.error("--rounds must be at least 1, and --scale at least 0")
    if unknown := [pattern for pattern in options.rows if not fnmatch.filter(WORKLOADS, pattern)]:
        parser.error(f"no row is called {unknown[0]}; --list shows the names")
    chosen = {
        name: WORKLOADS[name] for pattern in options.rows for name in fnmatch.filter(WORKLOADS, pattern)
    }
    if options.list:
        for name, workload in chosen.items():
            size = f"{workload.sizes.large:,} {workload.sizes.unit}"
            print(f"{name:<28}{size:<24}{workload.over:<46}{workload.peer}".rstrip())
        return 0
    peer_names = [workload.peer for workload in chosen.values() if workload.peer]
    peers = {name: describe_peer(name, options.peers) for name in peer_names}
    if not shared_data().is_dir():
        parser.error(f"{shared_data()} is missing; run tools/make_test_data")
    print_versions(*peers.values())
    rows = []
    with work_folder(options.work) as work:
        for name, workload in chosen.items():
            bench = Bench(
                folder=work / name,
                inputs=work / "inputs",
                peers=options.peers.resolve(),
                through=options.through,
                tokenizer=options.tokenizer and options.tokenizer.resolve(),
            )
            bench.folder.mkdir(exist_ok=True)
            row = measure_workload(name, workload, bench, scale=options.scale, num_rounds=options.rounds)
            print(describe_row(row), flush=True)
            rows.append(row | {"machine": machine(), "peer_version": peers.get(workload.peer)})
    return report("workloads", rows)


if __name__ == "__main__":
    sys.exit(main())
