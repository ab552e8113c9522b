"""Verify a run's files against its records, and repair what is damaged.

This module implements `tokenmill verify`. These things are compared:

    data file   against   commit record   against   plan   against   manifests of the parents
                                └──────── against ──> manifest

Every byte is read once. Released outputs, which were deleted to save space, are skipped. Files that no commit
record names, such as events and statuses, are not checked.

Repair recomputes nothing. It *withdraws* the records of damaged files, which means that it moves them to
``withdrawn/``. A shard without a commit record is not done, so the next ``run`` or ``resume`` computes it
again. A file that cannot be read (permissions, I/O errors) may be intact, so it is reported and never
repaired.

The plans and manifests of all downstream jobs are withdrawn too, since they name files that will get new
names. Their commits are kept, and each records the checksums of its inputs. A downstream job is then planned
again. If its inputs turn out to be the same bytes, as deterministic entries promise, its commits remain and
nothing is run. Otherwise ``JobFolder.publish_plan`` withdraws the commits before it publishes the new plan.
"""

import contextlib
import functools
import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tokenmill import storage
from tokenmill.errors import IdentityError, InputError, StorageError
from tokenmill.executors.launch import Executor
from tokenmill.operations.idle import refuse_live
from tokenmill.operations.passes.steps import StepItem, StepLoad, StepPart, StepRunner, pass_step
from tokenmill.run_folder.files.checkpoint_requests import allow_skips
from tokenmill.run_folder.files.commits import merge_commits
from tokenmill.run_folder.files.layout import PER_GROUP, group_name, is_reference
from tokenmill.run_folder.files.marks import released_ports, was_restored
from tokenmill.run_folder.files.paths import has_manifest, is_job, parse_job_path, split_job_url
from tokenmill.run_folder.files.removal import RECORDED_OUTPUT, Remover
from tokenmill.run_folder.jobs.plan import load_header
from tokenmill.run_folder.jobs.sources import Source, digest_of
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_training
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.quota.release import references_of
from tokenmill.run_folder.reading import find_earlier_calls, folders_of, is_whole_map
from tokenmill.run_folder.removals import differ_by_removals, has_removals, is_merge, refuse_unfinished
from tokenmill.storage.names import MANIFEST_JSON

_BLOCK_BYTES = 1 << 20
_PLAN = "plan.jsonl"


@dataclass(frozen=True, kw_only=True)
class Damage:
    """A mismatch between a file and its record."""

    job: str
    shard: int | None
    """The shard whose commit is invalid. None if the damage is in the job's plan or manifest."""
    file: str
    """Path of the damaged file, relative to the job's folder."""
    problem: str
    is_changed: bool = False
    """Whether the file was read, and its bytes differ from the commit record."""
    is_unreadable: bool = False
    """Whether the file could not be read. It may still be intact, so repair leaves it alone."""


@dataclass(kw_only=True)
class Verification:
    """Counts of the outputs that were checked, and the damage found."""

    num_files: int = 0
    num_bytes: int = 0
    damages: list[Damage] = field(default_factory=list)
    """The damage that was found, ordered by job and shard."""
    num_released: int = 0
    """Number of outputs that were not checked because they were deleted to save space (released)."""


class _Output(NamedTuple):
    """A committed file whose bytes are yet to be read."""

    job: str
    shard: int
    path: str
    url: str
    num_bytes: int
    sha256: str


# Hashing needs less than half of these 2 seconds per GB. The remainder allows for a file system that many
# tasks share.
@pass_step("checksums", seconds_per_gb=2)
def run_checksums(part: StepPart) -> Iterator[tuple[int, str] | None]:
    """Yield the size and SHA-256 of each file, or None for a file that this task cannot read."""
    for url in part.items:
        try:
            yield _hash_file(url, lambda _: None)
        except (InputError, OSError):
            yield None


def measure_verification(run_url: str, job: str = "") -> StepLoad:
    """Return the amount of work that reading a run's files for verification would take.

    Raises the same errors as ``verify``.
    """
    findings = _check_records(run_url, job, Verification())
    return StepLoad.of(run_checksums, (entry.num_bytes for entry in findings if isinstance(entry, _Output)))


def verify(
    run_url: str,
    job: str = "",
    on_progress: Callable[[Verification], None] = lambda _: None,
    runner: StepRunner | None = None,
) -> Verification:
    """Check every committed output of a run or of one job, and check that the records agree.

    ``on_progress`` is called after every block that this process reads. If a ``runner`` is given, as by
    ``Run.verify``, the files of a large run are read by a separate job.

    Raises:
        InputError: the folder is not a run.
        ConfigError: no such job.
        IdentityError: a removal of documents is unfinished, so files and records do not match yet.
    """
    result = Verification()
    findings = _check_records(run_url, job, result)

    # For a large run, a separate job computes the checksums. Otherwise ``hashes`` stays empty, and this
    # process reads each file below.
    items = [
        StepItem(entry.url, entry.num_bytes, [entry.url]) for entry in findings if isinstance(entry, _Output)
    ]
    hashes: Iterator[Any] = iter(())
    if runner and runner.is_job(StepLoad.of(run_checksums, (item.num_bytes for item in items))):
        hashes = runner.run(run_checksums, None, items)

    def count_bytes(num_bytes: int) -> None:
        result.num_bytes += num_bytes
        on_progress(result)

    for entry in findings:
        if isinstance(entry, Damage):
            result.damages.append(entry)
            continue
        result.num_files += 1
        if damage := _check_output(entry, next(hashes, None), count_bytes):
            result.damages.append(damage)
    return result


def _check_output(
    output: _Output, hashed: tuple[int, str] | None, count_bytes: Callable[[int], None]
) -> Damage | None:
    """Compare a file's size and checksum with its commit record, and return the damage if they differ.

    ``hashed`` is the size and SHA-256 that a task of the checksum job has computed. If it is None, this
    process reads the file itself. So a node that lacks a mount cannot cause a repair to withdraw intact
    files.
    """
    make_damage = functools.partial(Damage, job=output.job, shard=output.shard, file=output.path)
    if hashed:
        count_bytes(hashed[0])
    try:
        size, sha256 = hashed or _hash_file(output.url, count_bytes)
    except InputError as error:
        is_gone = isinstance(error.__cause__, FileNotFoundError)
        return make_damage(
            problem="is gone" if is_gone else "cannot be read", is_unreadable=_is_unreadable(error)
        )
    except OSError as error:
        return make_damage(
            problem=f"cannot be read: {error}".splitlines()[0], is_unreadable=_is_unreadable(error)
        )
    if size != output.num_bytes:
        return make_damage(
            problem=f"has the wrong size: {size} bytes, not {output.num_bytes}", is_changed=True
        )
    if sha256 != output.sha256:
        problem = f"has changed: its checksum is {sha256[:10]}…, not {output.sha256[:10]}…"
        return make_damage(problem=problem, is_changed=True)
    return None


def _check_records(run_url: str, job: str, result: Verification) -> list[Damage | _Output]:
    """Check a run's records. Return the damaged records and the outputs to read, by job and shard.

    Released outputs are only counted in ``result``.
    """
    refuse_unfinished(run_url)
    findings: list[Damage | _Output] = []
    job = "" if is_whole_map(run_url, job) else job
    folder_urls = {folder.url for folder in folders_of(run_url, job).values()}
    checked_files = set[tuple[str, str]]()
    if job:
        # Also check the jobs whose files this job refers to, since a file is repaired by its owner.
        for url in list(folder_urls):
            with contextlib.suppress(StorageError):  # a damaged manifest is reported below
                owners = {output["path"].split("/")[1] for output in references_of(url)}
                folder_urls |= {storage.join(url.rpartition("/")[0], owner) for owner in owners}
    for name, folder in folders_of(run_url).items():
        if folder.url in folder_urls and is_job(folder.url):
            _JobVerifier(name, folder, result, findings, checked_files).run()
    if not job:
        for name, folder in find_earlier_calls(run_url).items():
            _JobVerifier(name, folder, result, findings, checked_files).run()
    return findings


@dataclass
class _JobVerifier:
    """Checks the records of one job, and appends the damage and the outputs to read to ``found``."""

    name: str
    folder: JobFolder
    result: Verification
    found: list[Damage | _Output]
    checked: set[tuple[str, str]]
    """URL and recorded checksum of the files that all jobs have checked so far."""

    @functools.cached_property
    def _released(self) -> set[str]:
        return released_ports(self.folder.url)

    def run(self) -> None:
        """Check the job's plan, commit records and manifest."""
        num_shards = self._check_plan()
        commits = [self._check_commit(shard, num_shards) for shard in sorted(self.folder.done())]
        readable = [commit for commit in commits if commit is not None]
        if len(readable) == len(commits):
            self._check_manifest(readable, num_shards)

    def _report(self, shard: int | None, file: str, problem: str) -> None:
        self.found.append(Damage(job=self.name, shard=shard, file=file, problem=problem))

    def _report_error(self, shard: int | None, file: str, problem: str, error: Exception) -> None:
        """Report a record that could not be used, with the first line of the error."""
        damage = Damage(
            job=self.name,
            shard=shard,
            file=file,
            problem=problem.splitlines()[0],
            is_unreadable=_is_unreadable(error),
        )
        self.found.append(damage)

    def _check_plan(self) -> int | None:
        """Check the job's plan and return its number of shards, or None if there is no valid plan."""
        if not storage.exists(self.folder.at(_PLAN)):
            if has_manifest(self.folder.url):
                self._report(None, _PLAN, "is gone")
            return None
        try:
            num_shards = self.folder.num_shards()
            planned = list(self.folder.plan())
        except (
            ValueError,
            KeyError,
            TypeError,
            IndexError,
            IdentityError,
            InputError,
            StorageError,
            OSError,
        ) as error:
            self._report_error(None, _PLAN, f"cannot be read: {type(error).__name__}: {error}", error)
            return None
        if [shard.index for shard in planned] != list(range(num_shards or 0)):
            self._report(None, _PLAN, f"holds {len(planned)} shards; its first line says {num_shards}")
            return None
        if changed_parents := _name_changed_parents(self.folder):
            self._report(
                None, _PLAN, f"was made from different outputs than the current ones of {changed_parents}"
            )
        return num_shards

    def _check_commit(self, shard: int, num_shards: int | None) -> dict[str, Any] | None:
        """Check a shard's commit record and add its outputs to ``found``.

        Returns the record, or None if it cannot be read.
        """
        url = self.folder.done_url(shard)
        file = url.removeprefix(self.folder.url + "/")
        try:
            commit = self.folder.committed(shard)
            outputs = [
                (str(output["path"]), int(output["bytes"]), output["sha256"])
                for output in commit["outputs"]
                if str(output["name"]).partition("/")[0] not in self._released
            ]
            self.result.num_released += len(commit["outputs"]) - len(outputs)
            owner = (commit["shard"], commit["identity"])
        except (KeyError, TypeError, ValueError, InputError, StorageError, OSError) as error:
            self._report_error(shard, file, f"cannot be read: {type(error).__name__}: {error}", error)
            return None
        if owner != (shard, self.folder.record["identity"]):
            self._report(shard, file, "belongs to another shard or job")
        elif num_shards is not None and shard >= num_shards:
            self._report(shard, file, f"belongs to a shard that the plan does not have; it has {num_shards}")
        for path, num_bytes, sha256 in outputs:
            self._add_file(shard, path, num_bytes, sha256)
        return commit

    def _add_file(self, shard: int, path: str, num_bytes: int, sha256: str) -> None:
        """Add an output to ``found``, unless it refers to another job's file that is already listed."""
        key = self.folder.at(path), sha256
        if is_reference(path) and key in self.checked:
            return
        self.checked.add(key)
        self.found.append(_Output(self.name, shard, path, self.folder.at(path), num_bytes, sha256))

    def _check_manifest(self, commits: Sequence[Mapping[str, Any]], num_shards: int | None) -> None:
        """Check that the job's manifest, if there is one, equals the merge of its commit records."""
        try:
            manifest = self.folder.manifest()
            merged = json.loads(storage.dump_json(merge_commits(self.folder.record, iter(commits))))
        except (KeyError, TypeError, ValueError, InputError, StorageError, OSError) as error:
            self._report_error(None, MANIFEST_JSON, f"cannot be made or read: {error}", error)
            return
        if manifest is None:
            return
        if num_shards is not None and num_shards != len(commits):
            self._report(
                None, MANIFEST_JSON, f"exists, but there are {len(commits)} of {num_shards} commit records"
            )
        for key in ("identity", "num_shards", "outputs", "counters", "figures"):
            if manifest.get(key) != merged[key]:
                self._report(None, MANIFEST_JSON, f"does not agree with the commit records: {key}")
                return


def _is_unreadable(error: BaseException) -> bool:
    """Return whether an error means that a file may exist and be intact, but could not be read."""
    cause = error.__cause__ if isinstance(error, InputError | StorageError) else error
    return isinstance(cause, OSError) and not isinstance(cause, FileNotFoundError | IsADirectoryError)


def _hash_file(url: str, count_bytes: Callable[[int], None]) -> tuple[int, str]:
    digest = hashlib.sha256()
    size = 0
    with storage.open_input(url) as file:
        while block := file.read(_BLOCK_BYTES):
            digest.update(block)
            size += len(block)
            count_bytes(len(block))
    return size, digest.hexdigest()


def _name_changed_parents(folder: JobFolder) -> str:
    """Return the names of the parents whose outputs differ from those in a job's plan, joined by commas.

    The result is empty if no output differs, or if that cannot be determined.
    """
    header = load_header(folder.at(_PLAN))
    # Only inputs that are the results of other jobs are compared. Their files are listed by input port.
    parent_sources = {port: source for port, source in folder.sources.items() if source.results}
    try:
        results = [result for source in parent_sources.values() for result in source.results]
        if any(JobFolder(result.folder).manifest() is None for result in results):
            return ""
        # Outputs that were released before a removal of documents are restored without those documents, so
        # they are expected to differ.
        if any(
            was_restored(result.folder) and has_removals(JobFolder(result.folder).run_url)
            for result in results
        ):
            return ""
        current_files = {port: folder.list_input(port) for port in parent_sources}
    except (StorageError, InputError):  # the parent's own check reports it, or a user removed a file
        return ""

    # A removal of documents updates only the plans of its own run. Ignore such changes in inputs from other
    # runs, since a repair would restart a training job from the beginning.
    external_ports = [port for port in current_files if not parent_sources[port].folder]
    current_external = {
        port: [(file.url, file.name, file.num_bytes) for file in current_files[port]]
        for port in external_ports
    }
    planned_external = {port: header["files"].get(port, ()) for port in external_ports}
    if differ_by_removals(planned_external, current_external):
        current_files = {port: files for port, files in current_files.items() if port not in external_ports}

    # Compare the lists of files first.
    changed_ports = [
        port
        for port, files in current_files.items()
        if _differ(files, header["files"].get(port, ()), parent_sources[port])
    ]
    # If they agree, compare the digest. It covers all inputs together, so a mismatch counts for each of them.
    has_all_inputs = len(current_files) == len(folder.sources)
    can_compare_digest = not changed_ports and has_all_inputs and "inputs" in header
    if can_compare_digest and digest_of(current_files) != header["inputs"]:
        changed_ports = list(current_files)
    parent_urls = (result.folder for port in changed_ports for result in parent_sources[port].results)
    return ", ".join(dict.fromkeys(split_job_url(url).job for url in parent_urls))


def _differ(files: Sequence[InputFile], planned: Sequence[Sequence[Any]], source: Source) -> bool:
    """Return whether a job's input files differ from the planned ones.

    Files that were deleted to save space and then computed again have new URLs, so they are compared by name.
    """
    is_restored = any(was_restored(result.folder) for result in source.results)

    def comparison_key(url: str, name: str, num_bytes: int) -> list[object]:
        # Compare paths within the run, since the run's folder may be spelled differently. Names are no
        # substitute, because with several results they start with that folder.
        path = parse_job_path(url)
        location = (path.folder_name, path.inner) if path else url
        return [name if is_restored else location, num_bytes]

    current_keys = [comparison_key(file.url, file.name, file.num_bytes) for file in files]
    return current_keys != [comparison_key(*file[:3]) for file in planned]


def repair(run_url: str, damages: Sequence[Damage], executor: Executor) -> list[str]:
    """Withdraw the records of damaged files, so that the next ``resume`` computes the files again.

    Returns messages about the affected jobs, followed by warnings. To withdraw a record is to move it to
    ``withdrawn/``. Downstream jobs are withdrawn first and commits last, so that ``verify`` still finds the
    damage if this process dies at any point.

    Corrupt files in ``progress/`` are removed, so that no entry resumes from them. A training job is allowed
    to skip its damaged checkpoint instead. Other outputs are moved to ``withdrawn/``, since their input may
    be gone. An object store cannot rename, so there they are removed. Nothing is withdrawn for a file that is
    merely unreadable.

    Raises:
        IdentityError: a driver or a task may still be working on the run.
        SubmissionError: the scheduler does not answer.
        StorageError: the records of a job are behind a symbolic link.
    """
    folders = folders_of(run_url) | find_earlier_calls(run_url)
    refuse_live(run_url, folders.values(), executor)
    damages = [damage for damage in damages if not damage.is_unreadable]
    damaged_jobs = {damage.job for damage in damages}
    downstream = _downstream(folders, damaged_jobs)
    for name in damaged_jobs | downstream:
        _refuse_linked_records(folders[name], [damage for damage in damages if damage.job == name])
    warnings = list(_warn_of_restarts(folders, damages, downstream))

    # Withdraw manifests and plans, from the last job to the first.
    for name in reversed(list(folders)):
        if name in downstream or name in damaged_jobs:
            folders[name].withdraw(MANIFEST_JSON)
        has_damaged_plan = any(damage.job == name and damage.file == _PLAN for damage in damages)
        if name in downstream or has_damaged_plan:
            folders[name].withdraw(_PLAN)

    # Then discard the damaged files and withdraw their commits.
    messages: list[str] = []
    for name, folder in folders.items():
        job_damages = [damage for damage in damages if damage.job == name]
        shards = _list_withdrawn_shards(folder, job_damages)
        for damage in job_damages:
            _discard(folder, damage)
        for shard in shards:
            folder.withdraw_commit(shard)
        if shards:
            listed = ", ".join(str(shard) for shard in shards)
            what = "commits of shards" if len(shards) > 1 else "commit of shard"
            messages.append(f"{name}: {what} {listed} withdrawn")
        elif name in damaged_jobs:
            messages.append(f"{name}: plan or manifest is withdrawn and will be rebuilt from the commits")
        if name in downstream:
            messages.append(
                f"{name}: plan and manifest are withdrawn; its commits are kept if its inputs are unchanged"
            )
    return messages + warnings


def _warn_of_restarts(
    folders: Mapping[str, JobFolder], damages: Sequence[Damage], downstream: set[str]
) -> Iterator[str]:
    """Yield a warning for each training job that may lose steps through the repair.

    This reads the plans, so it must run before anything is withdrawn.
    """
    for name, folder in folders.items():
        if not storage.list_names(folder.at("progress")) or not is_training(folder):
            continue
        job_damages = [damage for damage in damages if damage.job == name]
        is_planned_again = name in downstream or any(damage.file == _PLAN for damage in job_damages)
        restart = f"warning: the training job {name} restarts from its first step"
        moved = f"its checkpoints then move to {folder.at('withdrawn')}"
        if is_planned_again and _has_other_inputs(folder):
            yield f"{restart} at the next resume, since its inputs have changed; {moved}"
        elif is_planned_again:
            yield f"{restart} unless its inputs prove to be the same; {moved}"
        if any(damage.shard is not None for damage in job_damages):
            yield f"{restart} unless it has an intact checkpoint, from which it repeats the later steps"


def _has_other_inputs(folder: JobFolder) -> bool:
    """Return whether a job's inputs are known to differ from those of its plan."""
    with contextlib.suppress(InputError, StorageError, LookupError, TypeError):  # a record may be damaged
        return folder.plan_inputs != digest_of({name: folder.list_input(name) for name in folder.sources})
    return False


def _list_withdrawn_shards(folder: JobFolder, damages: Sequence[Damage]) -> list[int]:
    """Return the shards whose commits must be withdrawn.

    These are the damaged shards. In a merge job after a removal of documents they are all shards, because the
    chunk boundaries have moved.
    """
    shards = {damage.shard for damage in damages if damage.shard is not None}
    if shards and has_removals(folder.run_url) and is_merge(folder.job):
        shards |= folder.done()
    return sorted(shards)


def _refuse_linked_records(folder: JobFolder, damages: Sequence[Damage]) -> None:
    """Raise an error if the repair would remove or replace records behind a symbolic link."""
    remover = Remover(folder.url)
    remover.check_inside("withdrawn")
    for damage in damages:
        if _is_changed_progress_file(folder, damage):  # it must be removed, or the entry would resume from it
            remover.check_inside(damage.file.rpartition("/")[0])
    for group in {damage.shard // PER_GROUP for damage in damages if damage.shard is not None}:
        remover.check_inside(f"done/{group_name(group)}")
        remover.check_inside(f"withdrawn/done/{group_name(group)}")


def _is_changed_progress_file(folder: JobFolder, damage: Damage) -> bool:
    """Return whether the damage is a changed file in ``progress/`` that has no index of checksums."""
    index = folder.at(damage.file.rpartition("/")[0], "index.json")
    return damage.is_changed and damage.file.startswith("progress/") and not storage.exists(index)


def _downstream(folders: Mapping[str, JobFolder], damaged: set[str]) -> set[str]:
    """Return the jobs that read the outputs of damaged jobs, directly or indirectly.

    ``folders`` must be in topological order.
    """
    job_by_folder_name = {folder.url.rsplit("/", 1)[-1]: name for name, folder in folders.items()}
    downstream: set[str] = set()
    for name, folder in folders.items():
        parents = {
            job_by_folder_name.get(source.folder.rsplit("/", 1)[-1])
            for source in folder.sources.values()
            if source.folder
        }
        if parents & (damaged | downstream):
            downstream.add(name)
    return downstream


def _discard(folder: JobFolder, damage: Damage) -> None:
    """Keep the next attempt from using a damaged file."""
    checkpoint = re.match(r"progress/step-(\d+)/", damage.file)
    if checkpoint and storage.exists(folder.at(checkpoint[0] + "index.json")):
        # Training treats a missing checkpoint file as temporarily unavailable, and waits for the user's
        # permission to skip that checkpoint. A repair gives this permission.
        allow_skips(folder.url, [int(checkpoint[1])])
    elif damage.is_changed and not is_reference(damage.file):
        remover = Remover(folder.url, RECORDED_OUTPUT)
        if damage.file.startswith("data/") and storage.is_local(folder.url):
            remover.move(damage.file, f"withdrawn/{damage.file}")
        else:
            remover.remove(damage.file)
