"""The web UI's page of the training samples of one step, with the documents that they came from.

``dashboard.app`` serves this page. The samples come from the command ``tokenmill samples``. It runs in a
subprocess, so the memory of a model that it loads is freed when it exits.
"""

import json
import shlex
import subprocess
import threading
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.base.child_python import python_command
from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.trainings import choose_trainings
from tokenmill.cli.dashboard.views.episodes import render_episodes
from tokenmill.errors import InputError
from tokenmill.run_folder.reporting.markup import Html, join, link, note, section, tag

_PAGE_SIZE = 32
_FETCHED_SAMPLES = 8 * _PAGE_SIZE
"""The number of samples that one command fetches, so that turning a page need not score the batch again."""
_MAX_SECONDS = 600
_MAX_PROCESSES = 2
_processes: list["subprocess.Popen[bytes]"] = []
_lock = threading.Lock()


def render_samples(catalog: RunCatalog, query: Query, allowed_modules: Sequence[str]) -> Html:
    """Render one page of the samples of a training step.

    The query's ``of`` selects the training job, ``step`` the step, and ``page`` the page. With ``loss``, the
    loss of each sample is computed. For a reinforcement learning job, the step's episodes are shown instead.
    """
    trainings = {
        candidate.label: candidate for candidate in choose_trainings(catalog.runs(query), query).trainings
    }
    training = trainings[query.choice("of", trainings)]
    if training.has_episodes:
        return render_episodes(training, query)

    # Build the command line.
    step = query.count("step")
    page = query.count("page")
    arguments = ["samples", training.run.url, str(step), f"--job={training.job}"]
    if query.text("sample"):
        arguments.append(f"--first-sample={query.count('sample')}")
    if query.count("loss"):
        arguments.append("--loss")
    arguments += [f"--allow-module={module}" for module in allowed_modules]
    # Fetch several pages at once, and cache them until the request or the run's state changes.
    block, start = divmod(page * _PAGE_SIZE, _FETCHED_SAMPLES)
    paging = [f"--limit={_FETCHED_SAMPLES}", f"--offset={block * _FETCHED_SAMPLES}"]
    version = (arguments, block, training.run.now.stage(training.job), len(training.run.events()))
    output = training.run.remember(
        "samples", version, lambda: _run_command(arguments, paging, catalog.folders)
    )
    [batch] = training.run.redactor.value(output["steps"])

    # Render the requested page of the batch.
    scoring_note = ""
    if batch["checkpoint_step"] is not None:
        scoring_note = f", computed with the checkpoint of step {batch['checkpoint_step']:,}, worst first"
    loss_button = tag("a.button", "Compute each sample's loss", href=query.address(loss=1, page=""))
    buttons = [
        "" if query.count("loss") else loss_button,
        link("Close", query.address(step="", of="", sample="", loss="", page="")),
    ]
    has_next_page = (page + 1) * _PAGE_SIZE < batch["num_samples"]
    pages = [
        link("← previous", query.address(page=page - 1)) if page else "",
        link("next →", query.address(page=page + 1)) if has_next_page else "",
    ]
    skip_option = batch["skip_option"]
    return section(
        f"Samples of step {step:,} of {training.label}",
        tag("div.controls", *buttons),
        note(f"{batch['num_samples']:,} samples{_format_loss(batch)}{scoring_note}."),
        *map(note, output["notes"]),
        *map(_render_sample, batch["samples"][start : start + _PAGE_SIZE]),
        tag("nav.pages", *pages),
        note("To train without this batch: ", tag("code", skip_option)) if skip_option else "",
        note("In a terminal: ", tag("code", shlex.join(["tokenmill", *arguments]))),
    )


def _run_command(words: Sequence[str], paging: Sequence[str], folders: Sequence[str]) -> Mapping[str, Any]:
    """Run ``tokenmill samples`` on the CPU in a subprocess, and return its JSON output."""
    command = python_command("-m", "tokenmill.cli", *words, *paging, "--json")
    command.append("--device=cpu")  # a training job may be using this host's GPUs
    command += [f"--within={folder}" for folder in folders]
    fix = f"on a compute node: {shlex.join(['tokenmill', *words])}"
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe) as process:
        _end_older_processes(process)
        try:
            printed, errors = process.communicate(timeout=_MAX_SECONDS)
        except subprocess.TimeoutExpired as error:
            process.kill()
            raise InputError(
                f"finding the samples took more than {_MAX_SECONDS} s on this host", fix=fix
            ) from error
    if process.returncode < 0:
        raise InputError(
            "the search for samples was killed, either by newer requests or for lack of memory", fix=fix
        )
    if process.returncode:
        raise InputError(errors.decode(errors="replace").strip().removeprefix("error: "))
    output: Mapping[str, Any] = json.loads(printed)
    return output


def _end_older_processes(new: "subprocess.Popen[bytes]") -> None:
    """Register a new subprocess, and kill all but the newest ``_MAX_PROCESSES``.

    The user has most likely left the page that requested an older one.
    """
    with _lock:
        _processes[:] = [*(process for process in _processes if process.returncode is None), new]
        for process in _processes[:-_MAX_PROCESSES]:
            process.kill()


def _format_loss(item: Mapping[str, Any]) -> str:
    """Format the loss of a batch, sample or document as ", loss X", or "" if it was not computed."""
    if not item.get("is_finite", True):
        return ", loss not finite"
    return "" if item["loss"] is None else f", loss {item['loss']:.3f}"


def _render_sample(sample: Mapping[str, Any]) -> Html:
    heading = tag("h3", f"Sample {sample['index']:,}{_format_loss(sample)}")
    return tag("article.item", heading, *map(_render_document, sample["documents"]))


def _render_document(document: Mapping[str, Any]) -> Html:
    """Render a document's origin and text.

    The URL is shown as text rather than as a link, since pages that cause loss spikes are often unsafe to
    visit.
    """
    origin = "".join(f"{name} {document[name]}, " for name in ("id", "source") if document[name])
    return join(
        tag("h4", document["url"]) if document["url"] else "",
        note(f"{origin}{document['num_tokens']:,} tokens{_format_loss(document)}"),
        tag("blockquote", document["text"]),
    )
