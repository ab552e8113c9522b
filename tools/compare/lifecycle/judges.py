"""The outside programs that judge the results of tools.compare.lifecycle, and the comparison of scores.

Scores are log-probabilities [tokens, vocabulary]. The distance of two models is their mean absolute
difference at the worst token; after rounding, which may send single tokens to other experts, at the median.
"""

import json
import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

Scores = np.ndarray[Any, Any]
OK, REFUSED, NOT_JUDGED = "ok", "refused-by-plan", "not judged"
WRONG, TRACEBACK, LATE, NOT_REACHED = "wrong", "traceback", "late refusal", "not reached"
LLAMA_CPP = "llama.cpp"
PACKAGES: Mapping[str, tuple[str, ...]] = {
    "transformers": ("transformers",),
    "peft": ("peft",),
    "bitsandbytes": ("bitsandbytes", "accelerate"),
    "gptqmodel": ("gptqmodel", "optimum"),
}
"""Judge -> the packages that it needs."""
JUDGES = (*PACKAGES, LLAMA_CPP)
MIN_TRAINED_SHARE = 0.5
"""Above this a model is nearer to the trained one than to the original."""
_PEER = Path(__file__).with_name("peer.py")
_CONTEXT = 64
_LOGITS_HEADER_BYTES = 20
_TIMEOUT_SECONDS = 300


class VerdictError(Exception):
    """The end of a step that is not ok."""

    def __init__(self, verdict: str, detail: str) -> None:
        super().__init__(f"{verdict}: {detail}")
        self.verdict, self.detail = verdict, detail


class MismatchError(VerdictError):
    """The judge has read a result, and computes other numbers from it."""


def _require_measure(condition: bool, detail: str) -> None:
    if not condition:
        raise MismatchError(WRONG, detail)


def require(condition: bool, detail: str) -> None:
    """End the step as wrong unless a condition holds."""
    if not condition:
        raise VerdictError(WRONG, detail)


def distance(one: Scores, other: Scores, *, is_rounded: bool = False) -> float:
    """Return the distance of two models in nats, given their scores."""
    by_token = np.abs(one - other).mean(-1)
    return float(np.median(by_token) if is_rounded else by_token.max())


def require_close(what: str, got: Scores, want: Scores, limit: float, *, is_rounded: bool = False) -> str:
    """Return the distance of two models beside its limit, or end the step as wrong."""
    found = distance(got, want, is_rounded=is_rounded)
    detail = f"{what} {found:.1e} (limit {limit:.1e})"
    _require_measure(found <= limit, detail)
    return detail


def require_trained(got: Scores, trained: Scores, original: Scores) -> str:
    """Return the share of a training's change that a quantized model has, or end the step as wrong.

    Rounding to 4 bits moves a small random model about as far as its training does, but in another direction.
    """
    change = trained - original
    share = float(np.vdot(got - original, change) / np.vdot(change, change))
    detail = f"{share:.0%} of the training (at least {MIN_TRAINED_SHARE:.0%})"
    _require_measure(share >= MIN_TRAINED_SHARE, detail)
    return detail


class Judges:
    """A process with the peers' Python, and llama.cpp's programs.

    Attributes:
        versions: judge -> its version, for those that are there.
    """

    def __init__(self, python: Path, llama_cpp: Path | None, folder: Path) -> None:
        self._folder, self._log = folder, folder / "peers.log"
        with self._log.open("w") as log:
            self._peer = subprocess.Popen(
                [python, _PEER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True
            )
        found = self.ask("versions", packages=[name for names in PACKAGES.values() for name in names])
        self.versions = {judge: found[judge] for judge, names in PACKAGES.items() if set(names) <= set(found)}
        self._perplexity = ""
        if llama_cpp is not None:
            self._perplexity = str(llama_cpp)
            done = subprocess.run([llama_cpp, "--version"], capture_output=True, text=True, check=True)
            version = re.search(r"version: (.*)", done.stderr + done.stdout)
            self.versions[LLAMA_CPP] = version[1] if version else "of an unknown version"

    def close(self) -> None:
        """End the peers' process."""
        self._peer.kill()  # children of this process may hold its input open
        self._peer.communicate()

    def need(self, judge: str) -> None:
        """End the step as not judged if a judge is missing."""
        if judge not in self.versions:
            raise VerdictError(NOT_JUDGED, f"{judge} is missing")

    def ask(self, function: str, **options: Any) -> Any:
        """Return the result of a function of ``peer.py``; its error ends the step as wrong."""
        assert self._peer.stdin is not None
        assert self._peer.stdout is not None
        print(json.dumps([function, options], default=str), file=self._peer.stdin, flush=True)
        if not (line := self._peer.stdout.readline()):
            raise SystemExit(
                f"the peers' Python has ended:\n{self._log.read_text()[-2000:]}\n"
                "fix: --peers VENV, with torch and transformers in it"
            )
        answer = json.loads(line)
        require("error" not in answer, f"the judge fails: {answer.get('error')}")
        return answer["value"]

    def score(
        self, folders: Sequence[Path], sequences: Sequence[Sequence[int]], adapter: Path | str = ""
    ) -> list[Scores]:
        """Return transformers' scores of each sequence, under the mean of the folders' weights."""
        path = self._folder / "scores.npz"
        self.ask("score", folders=folders, adapter=adapter, sequences=sequences, path=path)
        with np.load(path) as arrays:
            return list(arrays.values())

    def score_gguf(self, model: Path, text: str) -> tuple[list[int], Scores]:
        """Return llama.cpp's first ids of a text, and its scores at their second half but for the last."""
        self.need(LLAMA_CPP)
        source, target = self._folder / "text.txt", self._folder / "logits.bin"
        source.write_text(text)
        sizes = [
            "--ctx-size",
            str(_CONTEXT),
            "--batch-size",
            str(_CONTEXT),
            "--chunks",
            "1",
            "--threads",
            "1",
        ]
        exact = ["--flash-attn", "off", "--cache-type-k", "f32", "--cache-type-v", "f32", "--no-warmup"]
        files = ["--model", str(model), "--file", str(source), "--save-all-logits", str(target)]
        done = subprocess.run(
            [self._perplexity, *files, *sizes, *exact],
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_TIMEOUT_SECONDS,
            check=False,
        )
        errors = re.findall(r".*(?:error|ASSERT).*", done.stderr)[:2] or [done.stderr[-300:]]
        require(done.returncode == 0, f"llama.cpp fails: {'; '.join(errors)}")
        return _read_logits(target.read_bytes())


def _read_logits(data: bytes) -> tuple[list[int], Scores]:
    """Read a file of llama-perplexity: a header, the ids, then scale, offset and codes of each token."""
    length, vocab_size, num_chunks = np.frombuffer(data, "<i4", count=3, offset=len(b"_logits_"))
    ids = np.frombuffer(data, "<i4", count=length, offset=_LOGITS_HEADER_BYTES)
    row = np.dtype([("scale", "<f4"), ("offset", "<f4"), ("codes", "<u2", (vocab_size + vocab_size % 2,))])
    start = _LOGITS_HEADER_BYTES + ids.nbytes * num_chunks
    rows = np.frombuffer(data, row, count=length - 1 - length // 2, offset=start)
    return ids.tolist(), rows["codes"][:, :vocab_size] * rows["scale"][:, None] + rows["offset"][:, None]
