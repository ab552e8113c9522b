"""Runs of the recipe web, and their documents, for the programs that compare two versions of it."""

import json
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from tools.compare.structure.pages import shuffled
from tools.lib.runs import output_files
from tools.lib.tasks import piece_of

from tokenmill.data.document import Document
from tokenmill.data.readers import read_documents
from tokenmill.run_folder.reading import folders_of

Documents = Mapping[str, Document]


def read_port(run: Path, job: str, port: str = "documents") -> dict[str, Document]:
    """Documents of a job by id."""
    files = output_files(folders_of(str(run))[job])
    pieces = [piece_of(path) for name, path in files.items() if name.startswith(f"{port}/")]
    return {document.id: document for document in read_documents(pieces)}


def run_web(command: str, run: Path, crawl: Sequence[Path], data: Path, recipe: str = "web") -> Documents:
    """Run the recipe; returns its last documents."""
    inputs = {"crawl": json.dumps(list(map(str, crawl))), "language_model": data / "lid/lid.176.ftz"}
    options = [f"--set=inputs.{name}={value}" for name, value in inputs.items()]
    subprocess.run(
        [command, "run", recipe, "--run-dir", run, "--executor=local", "--quiet", *options],
        cwd=run.parent,
        check=True,
    )
    return read_port(run, "decontaminate")


def write_texts(path: Path, texts: Sequence[str]) -> str:
    """Write JSON lines, unless a run in a kept folder has read the same."""
    content = "".join(json.dumps({"text": text}) + "\n" for text in sorted(texts, key=shuffled))
    if not path.exists() or path.read_text() != content:
        path.write_text(content)
    return str(path)
