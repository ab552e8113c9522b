"""Update a job's commit records, manifest and plan after a removal has rewritten its files.

The staging step of ``tokenmill remove`` uses ``LedgerEditor`` to get the new contents of these records.
Checksums, sizes and the counts of output documents and tokens are updated. The counters of blocks stay,
because they describe what the job did. The counter ``removed_documents`` holds the number of documents that
have since been removed from the job's outputs.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill import storage
from tokenmill.data.removal.excerpts import Traces
from tokenmill.data.removal.files import RunFile, path_in_run
from tokenmill.errors import InputError
from tokenmill.run_folder.files.commits import merge_commits
from tokenmill.run_folder.jobs.sources import digest_of
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.storage.names import MANIFEST_JSON


@dataclass(frozen=True, kw_only=True)
class FileChange:
    """The new size and checksum of a rewritten file, and the amount that was removed from it."""

    num_bytes: int
    sha256: str
    num_documents: int = 0
    """Number of documents that were removed from the file."""
    num_tokens: int = 0
    """Number of tokens that were removed from the file."""


def read_ledger_file(url: str) -> list[dict[str, Any]]:
    """Return the records in a manifest, a commit record, or a segment file of commit records."""
    if url.endswith(".jsonl"):
        return list(map(json.loads, storage.read_bytes(url).splitlines()))
    return [storage.read_json(url)]


class LedgerEditor:
    """Computes the edited records of one job. It must read the run before any file is replaced."""

    def __init__(self, folder: JobFolder, changes: Mapping[str, FileChange], traces: Traces) -> None:
        self._folder = folder
        self._changes = changes
        self._traces = traces
        self._digests: dict[str, str] = {}
        """Maps the old digest of the job's inputs to the new digest."""

    def edit(self, files: list[RunFile]) -> Iterator[tuple[str, bytes]]:
        """Yield the path and the new content of each of the job's records that changes, and of its plan."""
        if plan := self._edit_plan():
            yield path_in_run(self._folder.at("plan.jsonl")), plan
        for file in files:
            records = read_ledger_file(file.url)
            edited = list(map(self._edit_record, records))
            if edited == records:
                continue
            if file.url != self._folder.at(MANIFEST_JSON):
                yield file.path, b"".join(map(storage.dump_json, edited))
                continue
            # The manifest holds only the first samples of all shards. Merge it again from the edited commit
            # records, so that other samples replace the removed ones.
            manifest = edited[0]
            merged = merge_commits(self._folder.record, map(self._edit_record, self._folder.commits()))
            if merged["num_shards"] == manifest["num_shards"]:
                manifest |= {key: merged[key] for key in ("outputs", "counters", "figures")}
            yield file.path, storage.dump_json(manifest, indent=1)

    def _edit_record(self, record: Mapping[str, Any]) -> dict[str, Any]:
        """Return a copy of a commit record or manifest with new checksums, counts and figures."""
        edited = dict(json.loads(json.dumps(record)))  # a deep copy
        if "outputs" not in edited:  # the header line of a segment file
            return edited
        edited["figures"] = self._traces.purge_figures(edited["figures"])
        if edited.get("inputs") in self._digests:
            edited["inputs"] = self._digests[edited["inputs"]]
        for output in edited["outputs"]:
            if change := self._changes.get(path_in_run(self._folder.at(output["path"]))):
                output |= {"bytes": change.num_bytes, "sha256": change.sha256}
                _subtract(edited, output["name"], change)
        return edited

    def _edit_plan(self) -> bytes:
        """Return the plan updated with its inputs' new sizes and checksums, or b"" if none has changed."""
        if self._folder.num_shards() is None:
            return b""
        header_line, *shard_lines = storage.read_bytes(self._folder.at("plan.jsonl")).splitlines(
            keepends=True
        )
        header = json.loads(header_line)
        old_inputs = {name: self._list_input(name, rows) for name, rows in header["files"].items()}
        new_inputs = {
            name: [self._update(name, file) for file in files] for name, files in old_inputs.items()
        }
        if new_inputs == old_inputs:
            return b""

        # A plan whose digest was already out of date must stay out of date.
        if header.get("inputs") == digest_of(old_inputs):
            self._digests[header["inputs"]] = digest_of(new_inputs)
            header["inputs"] = digest_of(new_inputs)

        resized = _update_listed_sizes(header["files"], old_inputs, new_inputs)
        if resized:
            shard_lines = [_resize(line, resized) for line in shard_lines]
        return storage.dump_json(header) + b"".join(shard_lines)

    def _list_input(self, name: str, planned: list[list[Any]]) -> list[InputFile]:
        """Return the files of an input, with their checksums if complete jobs have written them."""
        source = self._folder.sources[name]
        try:
            if source.results and all(JobFolder(result.folder).manifest() for result in source.results):
                return self._folder.list_input(name)
        except InputError:  # the input also names a plain path, which no longer exists
            pass
        return [InputFile(url=url, name=logical, num_bytes=size) for url, logical, size, *_ in planned]

    def _update(self, name: str, file: InputFile) -> InputFile:
        """Return a file of the input ``name`` with its new size and checksum, if the removal rewrote it."""
        change = self._changes.get(path_in_run(file.url)) if self._folder.sources[name].folder else None
        return replace(file, num_bytes=change.num_bytes, sha256=change.sha256) if change else file


def _update_listed_sizes(
    rows_by_input: Mapping[str, list[list[Any]]],
    old_inputs: Mapping[str, list[InputFile]],
    new_inputs: Mapping[str, list[InputFile]],
) -> dict[tuple[str, int], tuple[int, int]]:
    """Write the new sizes of rewritten files into the file lists of a plan's header, in place.

    Returns the old and the new size of each resized file, by its input's name and its index.
    """
    resized = {}
    for name, rows in rows_by_input.items():
        changed_files = set(new_inputs[name]) - set(old_inputs[name])
        new_sizes = {file.name: file.num_bytes for file in changed_files}
        for index, row in enumerate(rows):
            # A row starts with a file's URL, logical name and size.
            old_size = row[2]
            new_size = new_sizes.get(row[1], old_size)
            if new_size != old_size:
                resized[name, index] = (old_size, new_size)
                row[2] = new_size
    return resized


def _resize(shard_line: bytes, resized: Mapping[tuple[str, int], tuple[int, int]]) -> bytes:
    """Adjust the byte ranges in one shard's line of a plan to the new sizes of its files.

    ``resized`` maps an input's name and a file's index to the old and the new size.
    """
    shard = json.loads(shard_line)
    for name, pieces in shard["pieces"].items():
        for piece in pieces:
            file_index, *offsets = piece
            if (name, file_index) not in resized:
                continue
            # A range that ended at the end of the file still does. No range may reach beyond it.
            old_size, new_size = resized[name, file_index]
            piece[1:] = [new_size if offset == old_size else min(offset, new_size) for offset in offsets]
    return storage.dump_json(shard)


def _subtract(record: dict[str, Any], name: str, change: FileChange) -> None:
    """Subtract a file's removed documents and tokens from a record's counters and its token chart."""
    port, _, file_name = name.partition("/")
    counters = record["counters"]
    if not change.num_documents:
        return
    counters["removed_documents"] = counters.get("removed_documents", 0) + change.num_documents

    # A file of examples is counted under the start of its name, such as ``train_examples``.
    examples_counter = f"{file_name.partition('-')[0]}_examples"
    if examples_counter in counters:
        counters[examples_counter] -= change.num_documents
    for prefix in (f"{port}_", "merge/", "megatron/", "index/"):
        for unit, count in (("documents", change.num_documents), ("tokens", change.num_tokens)):
            if prefix + unit in counters:
                counters[prefix + unit] -= count

    # Each bar of the chart "Tokens" is a list that starts with a port and its number of tokens.
    bars = (
        bar for figure in record["figures"] if figure["title"] == "Tokens" for bar in figure.get("rows", ())
    )
    if port_bar := next((bar for bar in bars if bar[0] == port), None):
        port_bar[1] -= change.num_tokens
