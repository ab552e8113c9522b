"""Greedy decoding of one text with ``tokenmill generate`` against llama.cpp, from the same GGUF file."""

import json
import re
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

from tools.bench.headlines.parts import MODEL, OFFLINE
from tools.bench.headlines.timing import Setting, Sizes, speed_row, time_sides
from tools.bench.inference.own import write_file
from tools.compare.harness import model_folder
from tools.lib.meter import Usage, measure
from tools.lib.program import TOKENMILL, Row

PROMPT = "1, 2, 3, 4, 5,"
"""The model goes on counting, so no answer ends early."""
FULL = Sizes(16, 1500, "tokens")
TINY = Sizes(4, 16, "tokens")
CONTEXT_TOKENS = 2048
MIN_EQUAL_SHARE = 0.1
"""The share of the text that must be equal. The sides round differently, so long texts may part later."""


def locate_program(peers: Path) -> Path:
    """Return the path of llama.cpp's program for text completion."""
    return peers / "llama.cpp/build/bin/llama-completion"


def measure_decoding(setting: Setting) -> Iterator[Row]:
    """Yield the row of Q8_0 weights on one thread."""
    file = setting.folder / "model.gguf"
    write_file(str(model_folder(MODEL)), file, "q8_0")
    out = setting.folder / "out"
    answer = setting.folder / "answer.txt"
    texts = {}

    def run(command: list[object]) -> tuple[Usage, str]:
        """Return the usage and the standard output of a command, which ``measure`` would mix with its log."""
        usage = measure(["sh", "-c", '"$@" </dev/null >"$0"', answer, *OFFLINE, *command], out)
        return usage, answer.read_text()

    def run_own(num_tokens: int) -> tuple[Usage, int]:
        command = [TOKENMILL, "generate", file, PROMPT, "--device=cpu", "--threads=1", "--json"]
        usage, output = run([*command, f"--context={CONTEXT_TOKENS}", f"--max-new-tokens={num_tokens}"])
        [completion] = json.loads(output)
        texts["own"] = completion["text"]
        return usage, num_tokens if completion["finish_reason"] == "length" else 0

    def run_peer(num_tokens: int) -> tuple[Usage, int]:
        command = [locate_program(setting.peers), "-m", file, "-p", PROMPT, "-t", 1, "-c", CONTEXT_TOKENS]
        command += ["-n", num_tokens, "--temp", 0, "-no-cnv", "--no-display-prompt", "--no-warmup"]
        usage, texts["peer"] = run([*command, "--fit", "off"])
        [num_steps] = re.findall(r"(\d+) runs", usage.output)
        return usage, int(num_steps) + 1  # the first token comes from the prompt's pass

    sizes = TINY if setting.is_tiny else FULL
    own, peer = time_sides([run_own, run_peer], sizes)
    is_equal = (ours == theirs for ours, theirs in zip(texts["own"], texts["peer"], strict=False))
    equal_share = sum(takewhile(bool, is_equal)) / len(texts["own"])
    is_same_work = own.result == peer.result == sizes.large and equal_share >= MIN_EQUAL_SHARE
    work = f"decoding {sizes.large:,} tokens at 135M parameters, Q8_0"
    yield speed_row(work, own, peer, setting, is_same_work=is_same_work, equal_share=round(equal_share, 2))
