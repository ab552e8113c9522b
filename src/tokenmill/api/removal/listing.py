"""Describe what a removal finds and what it means for the user, as plain values and as text.

``removal.running`` builds its result here, and ``tokenmill remove`` prints it. Besides the matching documents
(the *hits*), the result has three parts. ``trainings`` says which training jobs have read the documents.
``left`` lists the files of the run, and those of ``--output``, that may still hold them. ``notes`` covers
everything else, such as copies in other runs.
"""

import shlex
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.api.removal.other_runs import describe_readers, describe_sources
from tokenmill.data.removal import derived
from tokenmill.data.removal.files import RunFile, RunFiles
from tokenmill.data.removal.hits import DocumentHit, list_wholes
from tokenmill.data.removal.journal import list_deleted
from tokenmill.data.removal.request import Request
from tokenmill.data.removal.scan import ScanResult, select_unseen_wholes
from tokenmill.data.removal_rules.record import Removal, read_removals
from tokenmill.operations.tables import print_table
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.files.paths import JobPath, split_job_url
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.output_files import list_output_files
from tokenmill.run_folder.reporting.units import counted
from tokenmill.run_folder.starts import read_starts

MAX_SHOWN = 20
_MODEL_PORTS = {
    "tokenizer": "merges are not changed",
    "model": "model is not changed",
    "unigrams": "word counts are not changed",
}
"""For each output that holds something learned from documents, the phrase that says it is kept."""


def describe_findings(
    findings: ScanResult,
    request: Request,
    trainings: Sequence[Mapping[str, Any]],
    readers: Sequence[JobFolder],
) -> dict[str, Any]:
    """Return the result of a removal's search in the form that ``--json`` prints."""
    files = findings.files
    groups = findings.group_hits()
    counts = Counter(cause for hits in groups for cause in {cause for hit in hits for cause in hit.causes})
    return {
        "run": files.url,
        "number": None,
        "entries": [
            {"kind": kind, "entry": displayed_entry, "documents": counts[kind, entry]}
            for (kind, entry), displayed_entry in request.entries.items()
        ],
        "documents": [_describe_document(files, hits) for hits in groups],
        "rewritten": sorted(findings.hits),
        "excerpts": findings.excerpts,
        "deleted": list_deleted(findings),
        "trainings": list(trainings),
        "left": list(_list_left(findings)),
        "notes": list(_list_notes(findings, request, readers)),
    }


def describe_record(run_url: str, removal: Removal | None) -> dict[str, Any]:
    """Return a result with the keys of ``describe_findings``, for a call that made no new search.

    Such a call only completes an interrupted removal, if there is one. The result has no documents, since a
    removal's record does not name them.
    """
    keys = ("entries", "documents", "rewritten", "excerpts", "deleted", "trainings", "left", "notes")
    value: dict[str, Any] = {"run": run_url, "number": None, **{key: [] for key in keys}}
    if removal is not None:
        value |= {"number": removal.number, "trainings": list(removal.trainings), "left": list(removal.left)}
    return value


def _label_job(files: RunFiles, job: str) -> str:
    if not job:
        return "outside the jobs"
    return files.jobs[job].job.name + ("" if job in files.current else " (superseded)")


def _describe_document(files: RunFiles, hits: Sequence[DocumentHit]) -> dict[str, Any]:
    causes = list(dict.fromkeys(kind for hit in hits for kind, _ in hit.causes))
    jobs = {files.files[hit.path].job for hit in hits}
    document_id = min((hit.id for hit in hits if hit.id), key=len, default="")
    return {
        "id": document_id,
        "url": hits[0].url,
        "name": document_id if any(hit.is_code for hit in hits) else hits[0].url or document_id,
        "files": list(dict.fromkeys(member for hit in hits for member in hit.members)),
        "matched_by": [cause for cause in causes if cause != "copy"] or causes,
        "columns": list(dict.fromkeys(column for hit in hits for column in hit.columns)),
        "copies": len(hits),
        "jobs": list(dict.fromkeys(_label_job(files, job) for job in (*files.jobs, "") if job in jobs)),
    }


def _list_left(findings: ScanResult) -> Iterator[dict[str, str]]:
    """Yield the path and the reason for each file of the run that may still hold the documents afterwards."""
    files = findings.files
    deleted = set(list_deleted(findings))
    unsearched_paths = [path for path, file in files.files.items() if file.is_unsearched_extra]
    paths_by_reason = {
        "it quotes a removed text, and only you can edit it": findings.quoting,
        "it is damaged, and could not be searched": findings.unreadable,
        "its format is not searched; check it yourself, and move it out of the run": unsearched_paths,
        "it is a symbolic link, which is not followed": files.links,
        "it is another run; run the command on that one too": files.inner_runs,
    }
    for reason, paths in paths_by_reason.items():
        yield from ({"path": path, "reason": reason} for path in paths if path not in deleted)
    yield from _list_other_parts(findings)
    yield from _list_output_files(findings)
    if findings.earlier.missing and (findings.rules.reads_url or findings.rules.reads_id):
        yield {
            "path": files.url,
            "reason": "copies on other sites cannot be found, since signatures are missing or name no "
            f"documents, such as {findings.earlier.missing[0]}; pass a sentence from each page as --text",
        }
    # Files that were not fully searched are reported per output, with a count.
    gap_counts: dict[tuple[str, str, str], int] = Counter()
    for file in files.files.values():
        if file.path in deleted:
            continue
        for reason, count in _list_gaps(findings, file):
            gap_counts[file.job, file.port, reason] += count
    gap_counts |= dict.fromkeys(_list_inherited_gaps(findings), 1)
    for (job, port, reason), count in gap_counts.items():
        if count:
            label = f"{_label_job(files, job)}.{port}"
            path = JobPath("", job, f"data/{port}").url
            yield {"path": path, "reason": f"in the port {label}, {reason.format(f'{count:,}')}"}


def _list_output_files(findings: ScanResult) -> Iterator[dict[str, str]]:
    """Yield each file that ``--output`` wrote before this removal, or before an earlier one that had hits.

    The removal's record keeps the file's version, so a later command names the file until it is replaced.
    """
    run_url = findings.files.url
    rewritten = {findings.files.files[path].url for path in findings.hits}
    stale_files = {
        (left["path"], left.get("version")) for removal in read_removals(run_url) for left in removal.left
    }
    for url in list_output_files(run_url):
        if url in rewritten or not storage.exists(url):
            continue
        version = " ".join(file.version for file in storage.list_files(url))
        if findings.hits or (url, version) in stale_files:
            command = shlex.join(["tokenmill", "resume", run_url, "--output", url])
            reason = (
                f"--output wrote it. After the removal, delete it and its copies, and run `{command}` "
                "(with --keep-columns, if the file was written with it)"
            )
            yield {"path": url, "reason": reason, "version": version}


def _list_inherited_gaps(findings: ScanResult) -> Iterator[tuple[str, str, str]]:
    """Yield (job, port, reason) for tokens that were made from documents without a URL or an id."""
    files = findings.files
    tokens = [file for file in files.list_files("tokens") if file.port]
    for field_name in ("URL", "id"):
        frontier = [files.files[path] for path, gaps in findings.gaps.items() if gaps[field_name]]
        seen_jobs = {file.job for file in frontier}
        reason = f"some of the documents behind these tokens have no {field_name} to match; use --text"
        # Follow the jobs that read these files, and then the jobs that read their tokens.
        while True:
            reading_jobs = {job for file in frontier for job in files.readers.get(file.path, ())} - seen_jobs
            if not reading_jobs:
                break
            seen_jobs |= reading_jobs
            frontier = [file for file in tokens if file.job in reading_jobs]
            yield from ((file.job, file.port, reason) for file in frontier)


def _list_other_parts(findings: ScanResult) -> Iterator[dict[str, str]]:
    """Yield a warning for each matched document that may be one part of a split document.

    Its other parts would stay. They are not removed automatically, since an id such as post/7 may also be a
    whole document.
    """
    rules = findings.rules
    hits = (
        hit for hit in findings.list_hits() if not rules.match_url(hit.url) and not rules.match_id(hit.id)
    )
    # For a part such as post/7, the parent is the id of the document that may have been split, post.
    hit_by_parent = {}
    for hit in hits:
        if parent_id := next(list_wholes(hit.id), ""):
            hit_by_parent[parent_id] = hit
    if not hit_by_parent:
        return
    for parent_id in sorted(select_unseen_wholes(findings.files, hit_by_parent.keys())):
        part = hit_by_parent[parent_id]
        yield {
            "path": part.path,
            "reason": f"{part.id} may be a part of a split document; --id {shlex.quote(parent_id)} "
            "without --yes lists its possible other parts. This warning is not repeated after the removal",
        }


def _list_gaps(findings: ScanResult, file: RunFile) -> Iterator[tuple[str, int]]:
    """Yield each reason why a file was not fully searched, with a count.

    The reason contains ``{}``, which the caller replaces with the total count.
    """
    if file.content in (None, "weights", "tokenizer", "numbers") or not file.num_bytes:
        return
    files = findings.files
    if file.port in derived.RELEASED_PORTS.get(files.jobs[file.job].job.kind.role, ()):
        return  # the removal deletes this output, unless its input has proved clean
    if file.path.endswith(".bin") and f"{file.path.removesuffix('.bin')}.idx" in files.files:
        return
    gaps = findings.gaps.get(file.path, Counter())
    is_plain_text = file.kind == "text" or gaps["other"] > 0
    needs_url_or_id = file.content != "text" and (findings.rules.reads_url or findings.rules.reads_id)
    has_unknown_encoding = file.content in ("tokens", "examples") and file.kind not in ("tokens", "examples")
    if file.kind == "other" or has_unknown_encoding or (is_plain_text and needs_url_or_id):
        advice = "check them yourself"
        if file.content == "unknown":
            advice += ", or declare `contents` in the entry's @ports if they hold no text"
            advice += " and resume the run (on SLURM with --update-code)"
        yield f"{{}} of the files could not be searched, since their format is unknown; {advice}", 1
    if not needs_url_or_id:
        return
    for name in ("URL", "id"):
        yield (
            f"{{}} of the documents have no {name} to match; find them by a sentence, with --text",
            gaps[name],
        )


def _describe_bystanders(findings: ScanResult) -> Iterator[str]:
    """Yield a note if unmatched source files are lost from the tokens along with a matched file.

    This happens when several files of a repository were joined into one document.
    """
    hits = findings.list_hits()
    matched_files = {(hit.id, hit.url) for hit in hits if not hit.members}
    joined_hits = [hit for hit in hits if hit.members and not findings.rules.match_url(hit.url)]
    joined_files = {
        (name, hit.url) for hit in joined_hits for name in hit.members if not findings.rules.match_id(name)
    }
    unmatched_files = sorted(joined_files - matched_files)
    if unmatched_files:
        yield (
            "A joined part of a repository is removed whole, so the tokens also lose "
            f"{counted(len(unmatched_files), 'file')} without a match, such as {unmatched_files[0][0]}. "
            "The earlier jobs keep these files. "
            "To join and tokenize them again, change an option of the joining job: "
            f"tokenmill resume {shlex.quote(findings.files.url)} "
            "--set jobs.join.config.writer.level=4"
        )


def _describe_namesakes(findings: ScanResult) -> Iterator[str]:
    """Yield a note for each id that several documents share, as when two tables number their rows."""
    descriptions_by_id: dict[str, list[str]] = {}
    for hits in findings.group_hits():
        if hit := next((hit for hit in hits if hit.description), None):
            descriptions_by_id.setdefault(hit.id, []).append(hit.description)
    shared_ids = [(name, rows) for name, rows in descriptions_by_id.items() if len(rows) > 1]
    for name, rows in shared_ids[:MAX_SHOWN]:
        listed = "".join(f"\n  {row}" for row in rows[:MAX_SHOWN])
        yield (
            f"{len(rows):,} different documents have the id {name}. To remove only one, pass a sentence "
            f"from it as --text, instead of --id:{listed}"
        )


def _join_first_names(names: Sequence[str]) -> str:
    more = f", and {len(names) - MAX_SHOWN:,} more" if len(names) > MAX_SHOWN else ""
    return ", ".join(names[:MAX_SHOWN]) + more


def _list_notes(findings: ScanResult, request: Request, readers: Sequence[JobFolder]) -> Iterator[str]:
    """Yield the notes that tell the user about the limits and side effects of a removal."""
    files = findings.files
    yield from request.notes
    if request.earlier_ids:
        spared_ids = _join_first_names(sorted(request.earlier_ids))
        yield (
            f"Rows of this run with these ids are spared: {spared_ids}. An "
            "earlier run has generated the same ids and removed its rows, so here they match only the "
            "duplicates of those rows. To remove a spared row, pass a sentence from it as --text."
        )
    yield from _describe_namesakes(findings)
    yield from _describe_bystanders(findings)
    yield from describe_sources(findings)
    yield from describe_readers(findings, readers)
    for name in dict.fromkeys(hit.url or hit.id for hit in findings.survivors):
        yield f"A removed page is a near duplicate of {name}, which stays; add it to the removal if needed."
    if request.list_entries("pattern"):
        yield (
            "The removal's record stores each --pattern in plain text. "
            "For a --text, it stores only a fingerprint."
        )
    for job, port in derived.list_released(findings):
        name = f"{_label_job(files, job)}.{port}"
        yield f"{name} cannot be edited, so it is released (deleted); a job that needs it recomputes it."
    if any(released_ports(folder.url) for folder in files.jobs.values()):
        yield "Released results were not searched. If they are computed again, this removal applies to them."
    if not findings.hits:
        return
    yield "Not covered by the removal: the run's inputs (such as a crawl), backups, copies in other folders."
    for job in sorted({job for path in findings.hits for job in files.readers.get(path, ())}):
        folder = files.jobs[job]
        name = _label_job(files, job)
        ports = {output["name"].partition("/")[0] for output in (folder.manifest() or {}).get("outputs", ())}
        for port in sorted(ports & _MODEL_PORTS.keys()):
            yield f"Job {name} has read the documents, and its {_MODEL_PORTS[port]}."
        if "checkpoint" in ports and not read_starts(folder.url) and not folder.job.kind.is_tuning:
            yield f"Job {name} has made a model from files that hold these documents."


def print_findings(value: Mapping[str, Any]) -> None:
    """Print the entries and the matching documents in a result of ``describe_findings``."""
    entries = sorted(value["entries"], key=lambda entry: bool(entry["documents"]))
    rows: list[tuple[str, ...]] = [
        (entry["kind"], entry["entry"][:100], f"{entry['documents']:,}") for entry in entries
    ]
    _print_first_rows(["kind", "entry", "documents"], rows)
    rows = [
        (
            document["name"] or "(no id)",
            *(", ".join(document[key]) for key in ("matched_by", "columns", "jobs")),
        )
        for document in value["documents"]
    ]
    _print_first_rows(["document", "matched by", "in the columns", "in the jobs"], rows)
    print(
        f"{counted(len(rows), 'document')} in {counted(len(value['rewritten']), 'file')}; "
        f"excerpts in {counted(len(value['excerpts']), 'record')}; "
        f"{counted(len(value['deleted']), 'file')} to delete, such as reports"
    )


def _print_first_rows(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    if rows:
        print_table(columns, rows[:MAX_SHOWN])
        print(f"and {len(rows) - MAX_SHOWN:,} more, which --json lists\n" if len(rows) > MAX_SHOWN else "")


def print_consequences(value: Mapping[str, Any]) -> None:
    """Print what a removal means for the training jobs, and the notes on what it cannot reach."""
    for training in value["trainings"]:
        print(" ".join(_describe_training(training)))
    for note in value["notes"][:MAX_SHOWN]:
        print(note)
    if len(value["notes"]) > MAX_SHOWN:
        print(f"and {len(value['notes']) - MAX_SHOWN:,} more notes, which --json lists")


def _describe_training(training: Mapping[str, Any]) -> Iterator[str]:
    name = f"Training {training['job']} ({training['folder']})"
    ranges = training["steps"].split(",")
    if training["problem"]:
        yield f"{name} may have read the documents; the steps are unknown, since {training['problem']}."
    elif training["steps"]:
        shown = ",".join(ranges[:MAX_SHOWN]) + (", and more," if len(ranges) > MAX_SHOWN else "")
        yield f"{name} has read the documents in steps {shown} of {training['last_step']:,}."
    else:
        yield f"{name} has not read the documents in its {counted(training['last_step'], 'step')}."
    if training["checkpoints"]:
        yield (
            f"Its checkpoints from step {training['checkpoints'][0]:,} on, and all models made from them, "
            "keep what they have learned."
        )
        if training["clean_checkpoints"]:
            step = training["clean_checkpoints"][-1]
            yield f"The checkpoint of step {step:,} has not learned from the documents."
    if not training["is_complete"] and (training["checkpoints"] or training["clean_checkpoints"]):
        run = shlex.quote(split_job_url(training["folder"]).run_url)
        yield (
            "The job is stopped, and a removal changes the order of its samples, so it resumes only after: "
            f"tokenmill remove {run} --continue-training"
        )
