"""Job that trains an n-gram language model with modified Kneser-Ney smoothing, using KenLM's programs.

    documents ──> normalised lines ──lmplz──> model.arpa ──build_binary──> model/model.bin

Heafield et al. 2013, "Scalable Modified Kneser-Ney Language Model Estimation". ``tools/build_kenlm`` builds
the programs. They write to the task's own scratch folder; only the finished model becomes an output.
"""

import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.document import Document
from tokenmill.data.filters.perplexity import normalise_line
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

FILE_NAME = "model.bin"
_RESERVED = {"<s>", "</s>", "<unk>"}
"""The words that KenLM reserves. They are removed from the training text."""


@dataclass(frozen=True, kw_only=True)
class TrainKenlmConfig:
    """KenLM training options."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Options for reading the documents."""
    programs: str = ""
    """Folder that contains lmplz and build_binary. If empty, they are looked up on PATH."""
    order: int = 5
    """Order of the model (the length of its longest word n-grams), from 2 to 6."""
    prune: tuple[int, ...] = ()
    """Pruning threshold for each n-gram order, as in lmplz --prune. If empty, nothing is pruned."""
    normalise: bool = True
    """Normalise lines as ``filters.perplexity`` does."""
    memory_bytes: int = 1_000_000_000
    """Memory that lmplz may use for sorting, in bytes."""
    structure: Literal["probing", "trie"] = "trie"
    """Data structure of the binary model. A trie is smaller."""
    scratch: str = ""
    """Folder for intermediate files, which are several times as large as the text.

    If empty, the system's temporary folder is used.
    """


@role("data_model")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("model",)))
def run(config: TrainKenlmConfig, task: Task) -> None:
    """Train an n-gram language model on the lines of all documents.

    The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: lmplz or build_binary is not found, or the order is out of range.
        InputError: there is no text, or too little for the smoothing.
    """
    if not 2 <= config.order <= 6:
        raise ConfigError(
            "the n-gram order is out of range", where=task.job.name, expected="2 to 6", got=str(config.order)
        )
    lmplz = _program("lmplz", config)
    build_binary = _program("build_binary", config)
    account = account_of(task, progress="count")
    with tempfile.TemporaryDirectory(prefix="kenlm-", dir=config.scratch or None) as folder_name:
        folder = Path(folder_name)
        documents = read_documents(pieces_of(task, config.reader.input), config.reader, account)
        num_lines = _write_lines(documents, folder / "text", config.normalise)
        if not num_lines:
            raise InputError("the input has no text to train on", where=task.job.name)
        arpa = folder / "model.arpa"
        options = ["-o", str(config.order), "-S", f"{config.memory_bytes // 1024}K", "-T", folder_name]
        if config.prune:
            options += ["--prune", *map(str, config.prune)]
        options += ["--discount_fallback", "--text", str(folder / "text"), "--arpa", str(arpa)]
        _run([lmplz, *options])
        _run([build_binary, "-T", folder_name, config.structure, str(arpa), str(folder / FILE_NAME)])
        with task.output(f"model/{FILE_NAME}") as output, (folder / FILE_NAME).open("rb") as model:
            shutil.copyfileobj(model, output, 1 << 20)
    report_reading(task, account)
    task.counters.add("kenlm/lines", num_lines)


def _write_lines(documents: Iterable[Document], path: Path, normalise: bool) -> int:
    """Write the documents' non-empty lines for lmplz, and return the number of lines."""
    num_lines = 0
    with path.open("w", encoding="utf-8", errors="replace") as file:
        for line in (line for document in documents for line in document.text.split("\n")):
            words = (normalise_line(line) if normalise else line).replace("\0", " ").split()
            ordinary_words = [word for word in words if word not in _RESERVED]
            if ordinary_words:
                file.write(" ".join(ordinary_words) + "\n")
                num_lines += 1
    return num_lines


def _program(name: str, config: TrainKenlmConfig) -> str:
    path = shutil.which(name, path=config.programs or None)
    if path is None:
        raise ConfigError(
            f"KenLM's program {name} was not found",
            where=config.programs or "PATH",
            fix="build github.com/kpu/kenlm (in a checkout: tools/build_kenlm), "
            "then --set jobs.JOB.config.programs=FOLDER/bin",
        )
    return path


def _run(command: Sequence[str]) -> None:
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    if process.returncode:
        raise InputError(
            f"{Path(command[0]).name} failed",
            where=" ".join(command),
            got=process.stderr.strip()[-1500:] or f"exit status {process.returncode}",
            fix="give the job more text, memory or scratch space",
        )
