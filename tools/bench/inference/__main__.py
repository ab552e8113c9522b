r"""Decode and prefill throughput, against llama.cpp and transformers.

    python -m tools.bench.inference SmolLM2-135M-Instruct.Q4_1.gguf --llama-cpp BUILD/bin \
        --peer PEER/bin/python

All run in turn with the same number of threads: one text, sixteen texts at once, and a prompt of 512 tokens,
with weights of 32, 16, 8 and 4 bits. The GGUF files for llama.cpp are written here, and we read those of
8 and 4 bits too. Further rows measure a draft model.
BUILD is made of llama.cpp's source, outside the repository:

    cmake -B BUILD -DCMAKE_BUILD_TYPE=Release -DLLAMA_CURL=OFF
    cmake --build BUILD -j 2 -t llama-bench llama-batched-bench llama-completion

Results:

docs/reference/performance.md has the throughput and the hardware. At batch size 1, decoding reaches 87 % of a
pure read's bandwidth (29 to 41 GB/s) in float32, 58 % in bfloat16, 49 % in `int8`, 51 % in Q8_0, 76 % in
`int4` and 61 % in Q4_0. In float32 and bfloat16 both programs are bound by the same memory and the same
multiply-add units.
"""

import argparse
import contextlib
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

from tools.bench.inference import draft, frame
from tools.bench.inference.bandwidth import cache_bytes
from tools.bench.inference.own import NUM_NEW, NUM_PROMPT, NUM_TEXTS, write_file
from tools.lib.program import Row, format_row, machine, new_parser, report, timed_row, work_folder

BITS: dict[str, tuple[str, dict[str, dict[str, Any]]]] = {
    "32 bits": ("float32", {"": {"dtype": "float32"}}),
    "16 bits": ("bfloat16", {"": {"dtype": "bfloat16"}}),
    "8 bits": ("q8_0", {"": {"weights": "int8"}, ", same file": {"packed_gguf": True}}),
    "4 bits": ("q4_0", {"": {"weights": "int4"}, ", same file": {"packed_gguf": True}}),
}
"""Name -> the format of llama.cpp's file, and our engine options for each of our rows."""
AIMS = {"one text": 1.2, "sixteen texts": 1.5, "prompt": 1.5}
"""Ratios to llama.cpp at equal bits that we aim at; a row is ok from 1.0."""
MIN_RATIO_TRANSFORMERS = 4.0


def of_llama_cpp(folder: Path, model: Path, threads: int) -> dict[str, float]:
    """Tokens per second and peak memory of llama.cpp."""
    common = ["-m", model, "-t", str(threads)]
    alone = ["-p", str(NUM_PROMPT), "-n", str(NUM_NEW), "-r", "1", "-o", "json"]
    printed, peak = _output([folder / "llama-bench", *common, *alone])
    prompt, text = json.loads(printed)
    size = NUM_TEXTS * (16 + NUM_NEW)
    together = ["-c", str(size), "-npp", "16", "-ntg", str(NUM_NEW), "-npl", str(NUM_TEXTS)]
    lines, other_peak = _output(
        [folder / "llama-batched-bench", *common, *together, "--output-format", "jsonl"]
    )
    several = json.loads(next(line for line in lines.splitlines() if line.startswith("{")))
    speeds = {"one text": text["avg_ts"], "prompt": prompt["avg_ts"], "sixteen texts": several["speed_tg"]}
    return speeds | {"peak_rss_bytes": max(peak, other_peak)}


def _output(command: list[Any]) -> tuple[str, int]:
    """Output and peak memory of a program; polled, for getrusage would count this process's memory too."""
    peak, pipe = 0, subprocess.PIPE
    with subprocess.Popen(list(map(str, command)), stdout=pipe, stderr=pipe, text=True) as process:
        while process.returncode is None:
            matches = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())
            peak = 1024 * int(matches[0]) if matches else peak
            with contextlib.suppress(subprocess.TimeoutExpired):
                printed, errors = process.communicate(timeout=0.5)
    if process.returncode:
        raise RuntimeError(f"{command[0]} failed ({process.returncode}): {errors[-1000:]}")
    return printed, peak


def rows_of(folder: Path, options: argparse.Namespace, name: str) -> list[Row]:
    """Rows for weights of some bits, or for a draft model."""
    if name == "draft":
        rows = draft.rows(options)
        print("\n".join(map(format_row, rows)), flush=True)
        return rows
    form, engines = BITS[name]
    file = folder / f"{form}.gguf"
    write_file(options.model, file, form)
    ours, theirs = {label: list[dict[str, float]]() for label in engines}, []
    for _ in range(options.rounds):  # in turns, so that a slow minute hits both
        for label, engine in engines.items():
            model = str(file) if "packed_gguf" in engine else options.model
            arguments = {"model": model, "engine": engine, "threads": options.threads}
            ours[label].append(frame.measure("own.speeds", arguments))
        theirs.append(of_llama_cpp(options.llama_cpp, file, options.threads))
    file.unlink()
    rows = [row for label, runs in ours.items() for row in _compared(name + label, runs, theirs)]
    if options.peer and "dtype" in engines[""]:
        arguments = {"model": options.model, "threads": options.threads, **engines[""]}
        speed = frame.measure("peer.speed", arguments, python=options.peer)["one text"]
        rows.append(_row(f"transformers, {name}", rows[0]["value"], speed, MIN_RATIO_TRANSFORMERS))
    return rows


def _compared(name: str, ours: list[dict[str, float]], theirs: list[dict[str, float]]) -> list[Row]:
    """Rows of the best of our runs and of llama.cpp's."""
    peak, their_peak = (max(figures["peak_rss_bytes"] for figures in side) for side in (ours, theirs))
    rows = []
    for kind, aim in AIMS.items():
        value, peer = (max(figures[kind] for figures in side) for side in (ours, theirs))
        memory = {"peak_rss_bytes": peak, "peer_peak_rss_bytes": their_peak}
        rows.append(_row(f"{kind}, {name}", value, peer, 1.0) | {"aim": aim, **memory})
    # The best speed over the best bandwidth: the best of the rounds' shares would favour a disturbed read.
    bandwidth = max(figures["bandwidth"] for figures in ours)
    share = max(figures["one text"] * figures["pass_bytes"] for figures in ours) / bandwidth
    first = min(figures["first_token_seconds"] for figures in ours)
    print(
        f"  {share:.0%} of the memory bandwidth ({bandwidth / 1e9:.1f} GB/s); first token after {first:.2f} s"
    )
    if ours[0]["pass_bytes"] < 2 * cache_bytes():
        print("  the processor's caches can hold most of these weights, so memory is not their limit")
    print(f"  peak memory {peak / 1e9:.2f} GB, peer {their_peak / 1e9:.2f} GB")
    return [rows[0] | {"bandwidth_share": round(share, 2), "first_token_seconds": round(first, 3)}, *rows[1:]]


def _row(work: str, value: float, peer: float, at_least: float) -> Row:
    ratio = value / peer
    print(
        f"{work:<34} {value:>8.1f} tokens/s, peer {peer:>8.1f}, ratio {ratio:.2f}, at least {at_least:g}",
        flush=True,
    )
    row = timed_row(work, value, "tokens/s", 1, peer=round(peer, 1), ratio=ratio, at_least=at_least)
    return row | {"ratio": round(ratio, 2)}


def main() -> int:
    """Measure, print a table and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("model", help="anything that `tokenmill generate` takes")
    parser.add_argument("--llama-cpp", type=Path, required=True, help="folder with llama-bench")
    parser.add_argument("--peer", default="", help="Python of an environment with transformers")
    parser.add_argument("--threads", type=int, default=2, help="threads (%(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each; the best counts (%(default)s)")
    areas = [*BITS, "draft"]
    parser.add_argument("--only", nargs="+", choices=areas, default=areas, help="what to measure")
    options = parser.parse_args()
    print(machine())
    with work_folder() as folder:
        rows = [row for name in options.only for row in rows_of(folder, options, name)]
    return report("inference", rows)


if __name__ == "__main__":
    sys.exit(main())
