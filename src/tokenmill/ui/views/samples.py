"""The samples of a step with their documents, as ``tokenmill samples`` finds them.

The command runs in a process of its own, whose memory for a model is free again afterwards.
"""

import json
import shlex
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.errors import InputError
from tokenmill.ui.catalog import RunCatalog
from tokenmill.ui.markup import Html, join, link, note, section, tag
from tokenmill.ui.query import Query
from tokenmill.ui.trainings import choose_trainings

__all__: list[str] = []

_PAGE_SIZE = 32
_MAX_SECONDS = 600
_MAX_PROCESSES = 2
_processes = threading.BoundedSemaphore(_MAX_PROCESSES)


def render_samples(catalog: RunCatalog, query: Query, allowed_modules: Sequence[str]) -> Html:
    """Return a page of the samples of the query's ``step``, in the training that ``of`` names."""
    trainings = {each.label: each for each in choose_trainings(catalog.runs(query), query).trainings}
    training = trainings[query.choice("of", trainings)]
    step = query.count("step")
    page = query.count("page")
    words = ["samples", training.run.url, str(step), f"--job={training.job}"]
    words += [f"--first-sample={query.count('sample')}"] if query.text("sample") else []
    words += ["--loss"] if query.count("loss") else []
    words += [f"--allow-module={module}" for module in allowed_modules]
    found = _run_command(words, [f"--limit={_PAGE_SIZE}", f"--offset={page * _PAGE_SIZE}"], catalog.folders)
    [batch] = training.run.redactor.value(found["steps"])
    scored = (
        ""
        if batch["checkpoint_step"] is None
        else f" by the checkpoint of step {batch['checkpoint_step']:,}, the worst first"
    )
    buttons = [
        ""
        if query.count("loss")
        else tag("a.button", "Compute each one's loss", href=query.address(loss=1, page="")),
        link("Close", query.address(step="", of="", sample="", loss="", page="")),
    ]
    pages = [
        link("← previous", query.address(page=page - 1)) if page else "",
        link("next →", query.address(page=page + 1))
        if (page + 1) * _PAGE_SIZE < batch["num_samples"]
        else "",
    ]
    return section(
        f"Samples of step {step:,} of {training.label}",
        tag("div.controls", *buttons),
        note(f"{batch['num_samples']:,} samples{_loss(batch)}{scored}."),
        *map(note, found["notes"]),
        *map(_render_sample, batch["samples"]),
        tag("nav.pages", *pages),
        note("To train without this batch: ", tag("code", batch["skip_option"])),
        note("In a terminal: ", tag("code", shlex.join(["tokenmill", *words]))),
    )


def _run_command(words: Sequence[str], paging: Sequence[str], folders: Sequence[str]) -> Mapping[str, Any]:
    # -P keeps the working folder, which may be a colleague's, off the module path.
    command = [sys.executable, "-P", "-m", "tokenmill.cli", *words, *paging, "--json"]
    command += [f"--within={folder}" for folder in folders]
    fix = f"on a compute node: {shlex.join(['tokenmill', *words])}"
    try:
        with _processes:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_MAX_SECONDS, check=False
            )
    except subprocess.TimeoutExpired as error:
        raise InputError(f"the samples take more than {_MAX_SECONDS} s on this host", fix=fix) from error
    if done.returncode < 0:
        raise InputError("the search for the samples was killed, perhaps for its memory", fix=fix)
    if done.returncode:
        raise InputError(done.stderr.decode(errors="replace").strip().removeprefix("error: "))
    found: Mapping[str, Any] = json.loads(done.stdout)
    return found


def _loss(item: Mapping[str, Any]) -> str:
    if not item.get("is_finite", True):
        return ", loss not finite"
    return "" if item["loss"] is None else f", loss {item['loss']:.3f}"


def _render_sample(sample: Mapping[str, Any]) -> Html:
    heading = tag("h3", f"Sample {sample['index']:,}{_loss(sample)}")
    return tag("article.item", heading, *map(_render_document, sample["documents"]))


def _render_document(document: Mapping[str, Any]) -> Html:
    """A URL is text too: pages that cause spikes are often not safe to visit."""
    origin = "".join(f"{name} {document[name]}, " for name in ("id", "source") if document[name])
    return join(
        tag("h4", document["url"]) if document["url"] else "",
        note(f"{origin}{document['num_tokens']:,} tokens{_loss(document)}"),
        tag("blockquote", document["text"]),
    )
