"""Time and memory up to the first batch of a training on a trillion tokens, from disk and from a mock of S3.

The shards are hard links to one sparse file of 500 million tokens, with document lengths like the web's. Each
row is a fresh process under a limit of 1,024 open files, which opens the shards as the trainer does and reads
a rank's share of a step of llama-1.2b. On S3 it is one of --ranks, which share the reading of the footers: it
reads its own, and is handed the others' as their gather would. Time begins after the import of torch; memory
is all that the process has allocated, torch included.

Results:

The program starts one of eight ranks on a trillion tokens in 2,000 sparse shards. It measures the time until
the rank has 64 sequences of 4,096 tokens, and the memory including torch (one run, two shared Xeon cores). S3
is a mock on loopback, without network latency.

    packing   from disk      from S3
    cut       0.2 s, 161 MB  1.8 s, 212 MB
    best_fit  0.8 s, 169 MB  3.8 s, 250 MB

A lone rank reads all footers from S3 itself, which takes it 7 to 8 CPU seconds (`--ranks 1`).
"""

import functools
import multiprocessing
import os
import re
import resource
import struct
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
from tools.lib.program import Row, machine, new_parser, new_row, report, work_folder
from tools.lib.s3_servers import environment

from tokenmill import storage
from tokenmill.object_store.names import FileRange
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task
from tokenmill.tokens.shards import ShardOutput, read_footers
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_data import TrainingData
from tokenmill.training.training_loop import open_pieces
from tokenmill.values import build

SHARD_TOKENS, VOCAB_SIZE, SEQ_LEN = 500_000_000, 128_256, 4096
NUM_MICROBATCHES, MICROBATCH_SIZE = 16, 4
MAX_SECONDS, MAX_MB = 5.0, 300.0
ETAG = '"1"'


def write_sparse(path: Path) -> None:
    """A shard whose ids are a hole, of documents of 700 tokens on average; it has no checksum."""
    ends = np.cumsum(2 + np.random.default_rng(0).lognormal(6.05, 1.0, 800_000).astype(np.int64))
    ends = np.append(ends[ends < SHARD_TOKENS], SHARD_TOKENS).astype("<u8")
    with path.open("wb") as file:
        ShardOutput(file, vocab_size=VOCAB_SIZE, tokenizer_sha256="00" * 32, end_id=0)
        file.seek(4 * SHARD_TOKENS, os.SEEK_CUR)
        file.write(ends.tobytes() + struct.pack("<QQII8x8s", len(ends), SHARD_TOKENS, 0, 0, b"TMTOKEND"))


@contextmanager
def mock_s3(folder: Path) -> Iterator[str]:
    """Endpoint of a store on loopback that answers ranged GETs of a folder's files."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version, disable_nagle_algorithm, wbufsize = "HTTP/1.1", True, 1 << 17

        def do_GET(self) -> None:
            asked = re.fullmatch(r"bytes=(\d*)-(\d+)", self.headers["Range"])
            assert asked is not None
            with (folder / self.path.rpartition("/")[2]).open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                first = int(asked[1]) if asked[1] else size - int(asked[2])
                body = os.pread(file.fileno(), int(asked[2]) + 1 - int(asked[1] or 0), first)
            self.send_response_only(206)
            self.send_header("Content-Range", f"bytes {first}-{first + len(body) - 1}/{size}")
            self.send_header("Content-Length", str(len(body)))
            self.send_header("ETag", ETAG)
            self.end_headers()
            self.wfile.write(body)

    class Server(ThreadingHTTPServer):
        request_queue_size = 128

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def measure(base: str, num_shards: int, packing: str, num_ranks: int, footer: FileRange) -> list[Row]:
    """Rows of one start, and of a step near the end of the training."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
    pieces = tuple(
        Piece(url=f"{base}/{k:05d}.tokens", name=f"{k:05d}.tokens", file_index=k, start=0, end=1, num_bytes=1)
        for k in range(num_shards)
    )
    shard, job = Shard(index=0, inputs={"tokens": pieces}), Job(name="train", entry="x.y")
    config = build(TrainerConfig, {"seq_len": SEQ_LEN, "packing": packing}, "config")
    began, cpu_began = time.monotonic(), time.process_time()
    task = Task(job=job, shard=shard, num_shards=1, attempt="a", job_url="")
    urls = [] if storage.is_local(base) else [piece.url for piece in pieces]
    footers = {url: footer for number, url in enumerate(urls) if number % num_ranks}
    footers |= read_footers(urls[::num_ranks])
    loader = TrainingData(config, task, functools.partial(open_pieces, footers=footers)).loader

    def step(first: int) -> int:
        starts = range(first, first + NUM_MICROBATCHES * MICROBATCH_SIZE, MICROBATCH_SIZE)
        wanted = [range(start, start + MICROBATCH_SIZE) for start in starts]
        loader.expect(wanted)
        return sum(loader.batch(indices).num_valid for indices in wanted)

    num_valid = step(0)
    seconds, cpu_seconds = time.monotonic() - began, time.process_time() - cpu_began
    num_requests, began = storage.requests().get("get", 0), time.monotonic()
    step(int(0.9 * num_shards * SHARD_TOKENS / SEQ_LEN))
    later = time.monotonic() - began
    loader.close()
    status = Path("/proc/self/status").read_text().splitlines()
    own_mb = next(int(line.split()[1]) for line in status if line.startswith("RssAnon")) * 1024 / 1e6
    name = f"{packing}, {'disk' if storage.is_local(base) else f'S3, a rank of {num_ranks}'}"
    labels = num_valid / (NUM_MICROBATCHES * MICROBATCH_SIZE * SEQ_LEN)
    details = f"{cpu_seconds:.2f} CPU s, {num_requests} requests, {labels:.1%} of positions are labels"
    return [
        new_row(f"{name}: first batch ({details})", seconds, "s", 2, at_most=MAX_SECONDS),
        new_row(f"{name}: a batch at 90 %", later, "s", 2, at_most=MAX_SECONDS),
        new_row(f"{name}: memory", own_mb, "MB", 0, at_most=MAX_MB),
    ]


def main() -> int:
    """Measure both packings in both places."""
    parser = new_parser(__doc__)
    parser.add_argument("--tokens", type=float, default=1e12, help="size of the corpus; %(default)g")
    parser.add_argument("--ranks", type=int, default=8, help="ranks of the gang; %(default)s")
    options = parser.parse_args()
    num_shards = max(1, round(options.tokens / SHARD_TOKENS))
    print(f"{num_shards:,} shards; {machine()}")
    with work_folder() as folder, mock_s3(folder) as endpoint:
        write_sparse(folder / "shard")
        footer = replace(storage.read_range(str(folder / "shard"), -40, 40), version=ETAG)
        for number in range(num_shards):
            os.link(folder / "shard", folder / f"{number:05d}.tokens")
        os.environ |= environment(endpoint) | {"no_proxy": "127.0.0.1", "AWS_EC2_METADATA_DISABLED": "true"}
        cases = [
            (base, num_shards, each) for base in (str(folder), "s3://mock") for each in ("cut", "best_fit")
        ]
        with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
            rows = [row for case in cases for row in pool.apply(measure, (*case, options.ranks, footer))]
    return report("loader", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
