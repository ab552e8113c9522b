"""Load test of `tokenmill serve`: concurrent clients, disconnects, invalid and huge requests.

Serves a small random model, queries it alone, and then with 64 clients at once; every answer must be the
same. In a second round further clients send the largest requests that the server reads. Its memory is capped,
and /health is timed throughout. The last line is one JSON document; the exit code is 1 if one of its rows is
not ok.
"""

import json
import re
import resource
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import torch
from tools.faults.serving.clients import Client, LargeClient, largest_requests, post, texts_of, valid_requests
from tools.lib import injection
from tools.lib.manual_pages import list_written_pages
from tools.lib.program import ROOT, TOKENMILL, Row, new_row, report, timed_row, work_folder

from tokenmill.models.huggingface.convert import hf_files
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.tokens.tokenizer import Tokenizer, TrainOptions, train

TEMPLATE = "{% for m in messages %}{{ m['role'] }}: {{ m['content'] }}\n{% endfor %}assistant:"
VOCAB_SIZE, SEQ_LEN = 1024, 1024
NUM_LARGE_CLIENTS = 3
START_SECONDS, END_SECONDS = 120, 90


def make_model(folder: Path) -> None:
    """Write a Hugging Face folder with seeded random weights."""
    texts = [path.read_text(encoding="utf-8") for path in list_written_pages(ROOT / "docs")]
    trained = train(texts, options=TrainOptions(vocab_size=VOCAB_SIZE))
    config = {"chat_template": TEMPLATE, "eos_token": trained.token(trained.end_id)}
    tokenizer = Tokenizer(trained.data, files={"tokenizer_config.json": json.dumps(config).encode()})
    model = Transformer(preset("pico", VOCAB_SIZE))
    with torch.no_grad():
        for number, parameter in enumerate(model.parameters()):
            generator = torch.Generator().manual_seed(number)
            torch.nn.init.normal_(parameter, 0.0, 0.2, generator=generator)
    weights = hf_files(model.config, model.state_dict().__getitem__, seq_len=SEQ_LEN, dtype=torch.float32)
    for name, data in (*weights, ("tokenizer.json", trained.data), *tokenizer.companions().items()):
        (folder / name).write_bytes(data)


class Server:
    """`tokenmill serve` of a model folder, on a free ``port``."""

    def __init__(self, folder: Path, threads: int) -> None:
        command = [TOKENMILL, "serve", str(folder), "--port", "0"]
        self._log = folder / "log"
        with self._log.open("wb") as log:
            self._process = subprocess.Popen([*command, "--threads", str(threads), "--quiet"], stderr=log)
        end = time.monotonic() + START_SECONDS
        while not (match := re.search(r"at http://[\d.]+:(\d+)", self._log.read_text())):
            if self._process.poll() is not None or time.monotonic() > end:
                self._process.kill()
                sys.exit(f"the server did not start:\n{self._log.read_text()}")
            time.sleep(0.1)
        self.port = int(match[1])

    def memory_mb(self, kind: str = "VmRSS") -> float:
        """Memory that the server holds; VmHWM: its peak; VmData: what it has allocated."""
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return int(re.findall(rf"{kind}:\s+(\d+)", status)[0]) / 1024

    def cap_memory(self, more_mb: int) -> None:
        """Make allocations fail beyond this much more than it has now."""
        limit = int(self.memory_mb("VmData") + more_mb) << 20
        resource.prlimit(self._process.pid, resource.RLIMIT_DATA, (limit, limit))

    def health_seconds(self) -> float:
        """Time of a health check; raises OSError if it fails."""
        start = time.monotonic()
        self._get("/health")
        return time.monotonic() - start

    def num_open(self) -> int:
        """Slots and sequences that it has not freed."""
        return sum(map(int, re.findall(r"(?:open_requests|taken_slots) (\d+)", self._get("/metrics"))))

    def _get(self, path: str) -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}{path}", timeout=60) as answer:
            return str(answer.read(), "utf-8")

    def check_running(self) -> None:
        """Exit with the end of its log if the server has died."""
        if self._process.poll() is not None:
            sys.exit(
                f"the server died with code {self._process.returncode}:\n{self._log.read_text()[-2000:]}"
            )

    def end(self) -> int:
        """Exit code after TERM."""
        self._process.send_signal(signal.SIGTERM)
        try:
            return self._process.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            return self._process.wait()


@dataclass
class Observed:
    """Counters and problems of the clients, and samples of the server."""

    counts: Counter[str] = field(default_factory=Counter)
    problems: list[str] = field(default_factory=list)
    health_seconds: list[float] = field(default_factory=list)


def load(
    server: Server, clients: Sequence[Client | LargeClient], seconds: float, seen: Observed
) -> list[float]:
    """Run the clients; returns samples of the server's memory."""
    end = time.monotonic() + seconds
    threads = [threading.Thread(target=client.run, args=(end,)) for client in clients]
    for thread in threads:
        thread.start()
    memory = []
    while any(thread.is_alive() for thread in threads):
        try:
            memory.append(server.memory_mb())
            seen.health_seconds.append(server.health_seconds())
        except (OSError, IndexError) as error:  # a process that has ended has no memory
            seen.problems.append(f"/health: {type(error).__name__}: {error}")
        time.sleep(0.1)
    for client in clients:
        seen.counts += client.counts
        seen.problems += client.problems
    return memory


def rows_of(
    seen: Observed, memory: Sequence[float], *, peak_mb: float, num_open: int, code: int
) -> list[Row]:
    """Result of a check, and whether it is as it should be."""
    counts, problems = seen.counts, seen.problems
    half = len(memory) // 2
    growth = max(memory[half:]) / max(memory[:half]) - 1
    different = sum(problem.startswith("another answer") for problem in problems)
    refusals = counts["refusals"]
    return [
        new_row("answers unlike those of a quiet server", different, "answers", at_most=0),
        new_row("unexpected errors", len(problems) - different, "errors", at_most=0),
        new_row("answers", counts["answers"], "answers", at_least=1),
        new_row("clients that left", counts["left"], "clients", at_least=1),
        new_row("broken and oversized requests that were refused", refusals, "requests", at_least=1),
        new_row("largest requests", counts["largest"], "requests", at_least=1),
        timed_row("slowest /health", round(max(seen.health_seconds), 3), "s", at_most=1),
        new_row("peak memory", round(peak_mb), "MB"),
        timed_row(
            "memory in the first round, second half against first", round(growth, 4), "share", at_most=0.05
        ),
        new_row("slots and sequences left taken", num_open, "slots", at_most=0),
        new_row("other ends than by TERM", int(code not in {0, -signal.SIGTERM}), "ends", at_most=0),
    ]


def main() -> int:
    """Run it."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=60, help="of each round (default: %(default)s)")
    parser.add_argument("--clients", type=int, default=64, help="(default: %(default)s)")
    parser.add_argument("--threads", type=int, default=1, help="of the server (default: %(default)s)")
    parser.add_argument(
        "--memory-mb", type=int, default=2048, help="cap, beyond the idle server's (default: %(default)s)"
    )
    options = parser.parse_args()
    with work_folder() as folder:
        make_model(folder)
        server = Server(folder, options.threads)
        try:
            seen, port = Observed(), server.port
            largest = list(largest_requests().items()) if injection.is_on() else []
            expected = [(request, texts_of(json.loads(post(port, request)))) for request in valid_requests()]
            server.cap_memory(options.memory_mb)
            clients = [Client(port, seed, expected) for seed in range(2 * options.clients)]
            large = [LargeClient(port, largest[n::NUM_LARGE_CLIENTS]) for n in range(NUM_LARGE_CLIENTS)]
            memory = load(server, clients[: options.clients], options.seconds, seen)
            load(server, [*clients[options.clients :], *large], options.seconds, seen)
            time.sleep(1)
            server.check_running()
            num_open, peak_mb = server.num_open(), server.memory_mb("VmHWM")
        finally:
            code = server.end()
    for problem in seen.problems[:10]:
        print(problem[:1000], file=sys.stderr)
    rows = rows_of(seen, memory, peak_mb=peak_mb, num_open=num_open, code=code)
    return report("serve_load", rows)


if __name__ == "__main__":
    sys.exit(main())
