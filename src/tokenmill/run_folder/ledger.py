"""The ledger: the files in a job's folder that say which work exists and which work is done.

    jobs/<name>-<identity>/
      job.yaml          1. write_job         the driver records the job and the sources of its inputs
      plan.jsonl        2. ensure_plan       the input files are cut into shards
      leases/<launch>/  3. lease             a task takes a shard, so that other tasks skip it
      data/                                  its attempt writes outputs, under names of its own
      done/             4. commit            the first attempt to finish lists its outputs for the shard
      manifest.json     5. publish_manifest  all commit records are merged; the next job reads only this
      withdrawn/                             records that no longer count, as after a change of the inputs

Steps 2 to 5 publish a file: they create it whole, unless it exists. So any number of processes may race, and
one wins. A shard is done when its commit record exists, whatever a scheduler reports.

A port is a named output of a job. A ``Source`` says where the files of one input come from:

    Source(paths=("crawl/*.warc",))                   the user's files
    Source(folder="…/clean-1a…", port="documents")    a result, which is a port of the job in that folder
    Source(parts=(Source(…), Source(…)))              a combination of paths and results of other runs

``source.results`` lists the results in a source of any form. To release a port is to delete its files once no
job needs them, which saves space. To restore a port is to compute those files again.

A job records two version numbers. The format versions the layout of this folder. The revision versions the
bytes of the outputs, so that ``restarts`` can tell when finished shards do not fit new ones.

The records of shards are stored in groups of a thousand. To fold records is to pack them into one file.

The base class ``JobRecords`` has the rest of the folder: launches, heartbeats, attempts and quarantine.
"""

import contextlib
import json
import os
from collections.abc import Iterator, Mapping, Set
from dataclasses import asdict
from functools import cached_property
from typing import Any

from tokenmill import storage
from tokenmill.errors import IdentityError, InputError, StorageError
from tokenmill.migrations.revisions import REVISION
from tokenmill.run_folder.files.commits import merge_commits
from tokenmill.run_folder.files.latest import hide_latest, show_latest
from tokenmill.run_folder.files.layout import PER_GROUP, is_reference, number_of
from tokenmill.run_folder.files.marks import end_restoring, refuse_released
from tokenmill.run_folder.files.paths import has_manifest, is_job
from tokenmill.run_folder.files.removal import Remover, withdraw_progress
from tokenmill.run_folder.files.versions import build_version_keys
from tokenmill.run_folder.job_records import FORMAT, JobRecords, list_planned_rows
from tokenmill.run_folder.jobs.job import Job, Piece, Task
from tokenmill.run_folder.jobs.plan import (
    Plan,
    dump_plan,
    load_header,
    load_plan,
    make_plan,
    store_relocated_plan,
)
from tokenmill.run_folder.jobs.sources import (
    Source,
    digest_of,
    files_of_parts,
    files_of_port,
    name_by_step,
    recorded_source,
    without_needless_tag,
)
from tokenmill.run_folder.jobs.workload import STAGES_FOLDER
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.listing.locations import files_of_paths, list_input, read_pins, write_pins
from tokenmill.run_folder.positions import check_same_files
from tokenmill.run_folder.quota.folding import Folding, remove_leases
from tokenmill.run_folder.quota.release import release_ready
from tokenmill.run_folder.source_names import list_entries, name_sources
from tokenmill.storage.names import MANIFEST_JSON


class JobFolder(JobRecords):
    """The folder of one job, with its plan, leases, commit records and manifest.

    ``self.at(name)`` returns a URL in the folder, and ``self.record`` is the content of job.yaml.
    """

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.folding = Folding(self._layout, self._commits)
        self._is_tidy = False
        self._cached_plan_header: dict[str, Any] | None = None

    # 1. The job

    def write_job(
        self, job: Job, identity: str, sources: Mapping[str, Source], edits: Mapping[str, str] | None = None
    ) -> None:
        """Record the job, or check that the folder holds the same job.

        Resources may change between launches, so the record is rewritten. ``edits`` notes the edits of
        custom code or models that have gone into the identity.

        Raises:
            IdentityError: the folder holds another job.
        """
        record = {
            "format": FORMAT,
            **build_version_keys(),
            "revision": REVISION,
            "identity": identity,
            "job": json.loads(storage.dump_json(job.recorded())),
            "sources": {
                name: json.loads(storage.dump_json(asdict(source))) for name, source in sources.items()
            },
            "kind": asdict(job.kind),
            "place": self._describe_location(sources),  # to find the inputs again if the run is moved
        }
        if edits:
            record["edits"] = dict(edits)
        if is_job(self.url):  # the job is resumed
            recorded_identity = self.record["identity"]
            if recorded_identity != identity:
                raise IdentityError(
                    "the job folder already holds a job with different options or inputs",
                    where=self.url,
                    expected=f"identity {identity}",
                    got=f"identity {recorded_identity}",
                    fix="use another run folder, or remove this one",
                )
            self._keep_origin(record)  # the format, path and sources that the job began with
            if self.revision != REVISION and self.has_work():
                record["revision"] = self.revision
            if versions := self.read_replaced_versions():
                record["replaced_versions"] = versions
            self._update_moved_paths(sources)
        self._write_record(record)

    def _update_moved_paths(self, sources: Mapping[str, Source]) -> None:
        """Update the plan's paths if the run or an input has moved, so that tasks need not search."""
        old_sources = {name: recorded_source(value) for name, value in self.record["sources"].items()}
        has_moved = self.relocator.has_moved or old_sources != sources
        if not has_moved or not self.has_plan():
            return
        with contextlib.suppress(StorageError):  # a damaged plan is reported when it is read
            parents = [result.folder for source in sources.values() for result in source.results]
            store_relocated_plan(self.at("plan.jsonl"), self._describe_location(sources), parents)
        self._cached_plan_header = None

    @property
    def revision(self) -> int:
        """The revision of the code that began the job's work."""
        is_recorded = "record" in self.__dict__ or is_job(self.url)
        return int(self.record.get("revision", 1)) if is_recorded else REVISION

    def read_replaced_versions(self) -> dict[str, int]:
        """Return the versions of blocks, by kind, that did some of the job's work and no longer exist."""
        is_recorded = "record" in self.__dict__ or is_job(self.url)
        versions = self.record.get("replaced_versions") if is_recorded else None
        return dict(versions) if versions and self.has_work() else {}

    def has_work(self) -> bool:
        """Whether the job has finished shards, saved progress, or files that its shards share."""
        if has_manifest(self.url) or self.done():
            return True
        return any(storage.list_names(self.at(name)) for name in ("progress", STAGES_FOLDER))

    # 2. The plan

    def ensure_plan(self) -> Plan:
        """Return the job's shard plan. The first caller creates and publishes it.

        Raises:
            InputError: an input is missing, empty, or has changed since the plan was made, or was released.
        """
        self.prepare_plan()
        return self.plan()

    def prepare_plan(self) -> None:
        """Check that no input was deleted to save space, and publish the plan if there is none."""
        for name, source in self.sources.items():
            is_same_run = bool(source.folder)  # only chooses the fix that the error suggests
            for result in source.results:
                self._refuse_released(name, result, is_same_run=is_same_run)
        if not self.has_plan():
            self.publish_plan()

    def _refuse_released(self, name: str, result: Source, *, is_same_run: bool) -> None:
        """Raise ``InputError`` if the job is not complete and ``result`` was deleted to save space."""
        try:
            refuse_released(result.folder, result.port, f"{self.url}, input {name}", is_same_run=is_same_run)
        except InputError:
            if not has_manifest(self.url):  # a complete job no longer needs its inputs
                raise

    def has_plan(self) -> bool:
        """Whether the plan is published."""
        return storage.exists(self.at("plan.jsonl"))

    def publish_plan(self) -> None:
        """Create the plan from the current inputs and publish it, unless a plan already exists."""
        self._pin_missing_listings()
        files = {name: self._list_with_sources(name) for name in self.sources}
        for name, listed in files.items():
            check_same_files(self, name, listed)
        shards = make_plan(self.job, files)
        digest = digest_of(files)
        header = {"format": FORMAT, "identity": self.record["identity"], "inputs": digest}
        header["place"] = self._describe_location(self.sources)
        # Withdraw first: once the plan exists, other tasks take every commit record for a finished shard.
        input_urls = {file.url for listed in files.values() for file in listed}
        self._withdraw_stale_work(digest, input_urls)
        storage.publish_once(self.at("plan.jsonl"), dump_plan(header, shards, files))

    def _list_with_sources(self, name: str) -> list[InputFile]:
        """List the files of an input, each with the name of its source."""
        source = self.sources[name]
        paths = [path for part in (source, *source.parts) for path in part.paths]
        pinned = read_pins(self.run_url, paths) if len(list_entries(source)) > 1 else {}

        def list_urls(entry: Source) -> list[str]:
            if entry.folder:
                return [file.url for file in _parent_files(entry)]
            return [file.url for file in pinned.get(entry.paths[0]) or list_input(entry.paths[0])]

        by_source = bool(self.job.config.get("by_source"))
        return name_sources(source, self.list_input(name), list_urls, by_source=by_source)

    def _pin_missing_listings(self) -> None:
        """Pin the inputs that the driver could not list, since an earlier job had yet to write them."""
        for source in self.sources.values():
            for paths in (part.paths for part in (source, *source.parts)):
                pinned = read_pins(self.run_url, paths)
                if self.run_url and pinned.keys() != set(paths):
                    listing = {path: pinned.get(path) or list_input(path) for path in paths}
                    write_pins(self.run_url, paths, listing, replaces=False)

    def list_input(self, name: str) -> list[InputFile]:
        """List the files of an input. Each has a URL, and a logical name that decides their order."""
        source = self.sources[name]
        if len(source.results) < 2:
            return input_files(source, name, self.run_url)
        # With several results, logical names begin with the name of a run. Reuse the names from earlier
        # plans, so that renaming a run does not change the order.
        earlier_plans = list_planned_rows(self, source)
        return files_of_parts(source.parts, lambda part: input_files(part, name, self.run_url), earlier_plans)

    def plan(self) -> Plan:
        """Load the job's published shard plan.

        Raises:
            IdentityError: the plan belongs to another job.
        """
        header, plan = load_plan(self.at("plan.jsonl"))
        if header["identity"] != self.record["identity"]:
            raise IdentityError(
                "the shard plan in this folder belongs to another job",
                where=self.at("plan.jsonl"),
                expected=f"identity {self.record['identity']}",
                got=f"identity {header['identity']}",
                fix="use another run folder",
            )
        self._cached_plan_header = header
        return plan

    @property
    def _plan_header(self) -> dict[str, Any]:
        """The plan's first line. It lists all input files, so it is read only once."""
        header = self._cached_plan_header
        if header is None:
            header = load_header(self.at("plan.jsonl"))
            self._cached_plan_header = header
        return header

    def num_shards(self) -> int | None:
        """Return the job's number of shards, or None if the job has no plan yet."""
        if self._cached_plan_header is None and not self.has_plan():
            return None
        return int(self._plan_header["num_shards"])

    @property
    def plan_inputs(self) -> str:
        """The digest of the inputs that the plan was made from, or an empty string if not recorded."""
        return str(self._plan_header.get("inputs", ""))

    def planned_bytes(self, name: str) -> int:
        """Return the total size in bytes of an input's files, according to the plan."""
        return sum(num_bytes for _, _, num_bytes in self._plan_header["files"].get(name, ()))

    def planned_files(self, name: str) -> dict[str, str]:
        """Return the logical name of each planned file of an input, by the file's URL."""
        return {url: logical_name for url, logical_name, _ in self._plan_header["files"].get(name, ())}

    def list_planned_pieces(self, name: str) -> tuple[Piece, ...]:
        """Return the files of an input, as planned. Each is a ``Piece`` that covers the whole file."""
        return Plan(self._plan_header, ()).list_files(name)

    @cached_property
    def referable(self) -> dict[str, frozenset[str]]:
        """The file extensions of each input whose files a task may output by reference, without copying.

        An example is ``{"documents": {".jsonl.zst"}}``. Only the ports of other jobs qualify.
        """
        extensions = {}
        for name, source in self.sources.items():
            if source.port and self._first_format > 1:  # a job that began in format 1 keeps copying
                extensions[name] = frozenset(map(_find_extension, self.planned_files(name).values()))
        return extensions

    # 3. Leases

    def lease(self, launch: str, shard: int, holder: Mapping[str, Any], generation: int = 0) -> bool:
        """Take an advisory lease on a shard within a launch. Returns False if another task has it.

        ``holder`` describes the task, and must have the key ``task``. To take a shard over from a dead or
        slow task, lease its next ``generation``.
        """
        url = self._lease_url(launch, shard, generation)
        return storage.publish_once(url, storage.dump_json(dict(holder)), durable=False)

    def _lease_url(self, launch: str, shard: int, generation: int) -> str:
        suffix = f".{generation}" if generation else ""
        return self.at(self._layout.path(f"leases/{launch}", f"{shard:05d}{suffix}.json"))

    def leased(self, launch: str) -> dict[int, int]:
        """Return the newest lease generation of each shard that is leased within a launch."""
        newest: dict[int, int] = {}
        for path in self._layout.paths(f"leases/{launch}"):
            numbers = path.rpartition("/")[2].removesuffix(".json").split(".")  # SHARD or SHARD.GENERATION
            shard = int(numbers[0])
            generation = int(numbers[1]) if len(numbers) > 1 else 0
            newest[shard] = max(newest.get(shard, 0), generation)
        return newest

    def holder(self, launch: str, shard: int, generation: int) -> dict[str, Any]:
        """Return the stored description of the task that holds a lease."""
        return dict(storage.read_json(self._lease_url(launch, shard, generation)))

    def leased_at(self, launch: str, shard: int, generation: int) -> float | None:
        """Return the storage timestamp of a lease, or None if it is unknown."""
        return storage.written_at(self._lease_url(launch, shard, generation))

    def taken_shards(self, launch: str, group: int) -> set[int]:
        """Return the shards that are done, quarantined or leased in a launch, among a group of 1,000."""
        leased = set(map(number_of, self._layout.paths(f"leases/{launch}", group)))
        return leased | self.settled_shards(group)

    # 4. Commits

    def commit(self, record: Mapping[str, Any]) -> bool:
        """Publish a shard's commit record. Returns False if another attempt committed the shard first."""
        return self._commits.publish(record)

    def committed(self, shard: int) -> dict[str, Any]:
        """Return the commit record of a finished shard. Raises the same errors as ``Commits.read``."""
        return self._commits.read(shard)

    def commits(self) -> Iterator[dict[str, Any]]:
        """Commit records in order of shards."""
        return iter(self._commits)

    def done(self) -> set[int]:
        """Indices of the shards that are done."""
        return self._commits.indices()

    def done_url(self, shard: int) -> str:
        """URL of a shard's commit record."""
        return self._commits.url_of(shard)

    def is_done(self, shard: int) -> bool:
        """Whether a shard has a commit record."""
        return self._commits.has(shard)

    def seems_done(self, shard: int) -> bool:
        """Check cheaply for a shard's commit record on a file system. On NFS the answer may be stale."""
        single_url = self._commits.url_of(shard)
        folded_url = self._commits.segment_url(shard)
        return any(os.path.exists(storage.local_path(url)) for url in (single_url, folded_url))

    def is_settled(self, shard: int) -> bool:
        """Whether a shard needs no more work: it is done or quarantined, or the job is cancelled."""
        return self.is_done(shard) or storage.exists(self._quarantine_url(shard)) or self.is_cancelled()

    def settled_shards(self, group: int) -> set[int]:
        """Return the shards that are quarantined or done, among a group of 1,000 consecutive shards."""
        paths = self._layout.paths("quarantine", group)
        return {*map(number_of, paths), *self._commits.indices_of(group)}

    def fold_commits(self) -> int:
        """Pack the commit records of each finished group of shards into one file, and count the groups."""
        return self._commits.fold()

    # 5. The manifest

    def publish_manifest(self) -> bool:
        """Publish the manifest if every shard is done, and return whether the manifest now exists."""
        if has_manifest(self.url):
            return True
        num_shards = self.num_shards()
        if num_shards is None or not self._commits.has_all(num_shards):
            return False
        self._commits.sync()
        manifest = merge_commits(self.record, self.commits())
        if manifest["num_shards"] < num_shards:  # records were withdrawn or folded meanwhile
            return False
        is_first = storage.publish_once(self.at(MANIFEST_JSON), storage.dump_json(manifest, indent=1))
        if is_first:
            release_ready(self.url)  # deletes the ports that the run no longer needs
            show_latest(self.url)  # links the outputs into the run's latest/
            self._remove_scratch_files()
        return True

    def finish(self, launch: str) -> bool:
        """Publish the manifest on behalf of a task that is about to exit, if all shards are done.

        Only one task of a launch publishes it, since the tasks finish together and merging many records is
        expensive. If that task dies, the driver or the first reader of the manifest publishes it.

        Returns whether all shards are done.
        """
        num_shards = self.num_shards()
        if num_shards is None or not self._commits.has_all(num_shards):
            return False
        claim = storage.dump_json({"launch": launch})
        is_first = storage.publish_once(self.at("submissions", launch, "finished.json"), claim, durable=False)
        if is_first:
            self.publish_manifest()
            self.folding.after_job(num_shards, has_ended=False)
        return True

    def manifest(self) -> dict[str, Any] | None:
        """Return the published manifest, or None while the job is not complete."""
        return self._read_optional(MANIFEST_JSON)

    def tidy(self) -> None:
        """Delete a complete job's leftover files, and pack its small records into fewer files.

        Call this only after all tasks have ended.
        """
        if not self._is_tidy:  # the driver calls this at every poll
            self._is_tidy = True
            self._remove_scratch_files()
            release_ready(self.url)
            self.folding.after_job(self.num_shards() or 0, has_ended=True)

    def _remove_scratch_files(self) -> None:
        """Remove the files through which the shards of a job have shared their work.

        Most jobs have none. But a job such as the clustering of duplicates works in stages, each of which
        reads what the shards wrote in earlier ones. "rows" holds that data, "claims" says who has taken a
        piece of a stage, and "done" marks the finished pieces.
        """
        # Stages are used by jobs whose kind has a `Division`, and by jobs that prepare examples.
        has_stages = self.job.kind.division or self.job.kind.is_built_in_for("examples")
        if not has_stages:
            return
        # A single shard needs no scratch files, unless it mixes weighted sources.
        num_shards = self.num_shards() or 0
        if num_shards > 1 or self.job.config.get("source_weights"):
            # "done" goes first, so that a crash leaves no stage marked as done without its rows.
            self._remove_stage_files("done", "rows", "claims")
            Remover(self.url).remove_tree(STAGES_FOLDER)

    def _remove_stage_files(self, *kinds: str) -> None:
        for kind in kinds:
            for stage in storage.list_names(self.at(STAGES_FOLDER, kind)):
                Remover(self.url).remove_tree(f"{STAGES_FOLDER}/{kind}/{stage}")

    # Withdrawal, when inputs have changed or outputs are damaged

    def withdraw(self, name: str) -> None:
        """Invalidate a record by moving it to ``withdrawn/``. A crash may leave it in both places."""
        self._cached_plan_header = None
        self._clear_cached("referable")
        if name == MANIFEST_JSON:
            hide_latest(self.url)  # removes the job's links from the run's latest/
        if not storage.exists(self.at(name)):
            return
        if name == MANIFEST_JSON:
            self._prepare_rerun()
        storage.write_atomic(self.at("withdrawn", name), storage.read_bytes(self.at(name)))
        storage.remove(self.at(name))

    def _prepare_rerun(self) -> None:
        """Remove the leftover files that would mislead a complete job when it runs again."""
        # Restoring a port sets the old commit records aside, to put them back if the port is no longer
        # needed.
        end_restoring(self.url)
        self._remove_stage_files("done", "claims")  # the rows of these stages are gone

    def withdraw_commit(self, shard: int) -> None:
        """Mark a shard as not done: withdraw its commit record and remove its leases."""
        self._commits.unfold(shard)
        self.withdraw(self.done_url(shard).removeprefix(self.url + "/"))
        remove_leases(self._layout, shard // PER_GROUP, {shard})

    def drop_commits(self, shards: Set[int]) -> None:
        """Mark shards as not done by deleting their commit records.

        Unlike ``withdraw_commit``, this keeps no copies, since there may be a hundred thousand records.
        """
        self._commits.remove(shards)

    def discard_work(self) -> None:
        """Make the job start again from its plan. No task of the job may be running.

        The output files stay until ``gc`` removes them, since other jobs may refer to them.
        """
        self.withdraw(MANIFEST_JSON)
        self._prepare_rerun()
        self._remove_stage_files("rows")
        Remover(self.url).remove_tree(STAGES_FOLDER)
        for file in storage.list_files(self.at("progress")):
            withdraw_progress(self.url, file.url, "withdrawn/progress-before-restart")
        self.withdraw("plan.jsonl")
        self.clear_quarantine()
        self.drop_commits(self.done())

    def _withdraw_stale_work(self, digest: str, input_urls: Set[str]) -> None:
        """If a new plan replaces a withdrawn one, withdraw the work that was done on other inputs.

        Another worker may be ahead of this one, and its work under the new plan must stay.
        """
        old_plan = self.at("withdrawn", "plan.jsonl")
        if not storage.exists(old_plan):
            return
        try:
            have_inputs_changed = load_header(old_plan).get("inputs") != digest
        except StorageError:  # the old plan is damaged
            have_inputs_changed = True
        if have_inputs_changed:
            for file in storage.list_files(self.at("progress")):  # saved progress, such as checkpoints
                if not self.has_plan():  # once the new plan exists, the file may be new too
                    withdraw_progress(self.url, file.url, f"withdrawn/progress-before-{digest[:10]}")
        for commit in list(self.commits()):
            # An output may be a reference to an input file, which must then still be an input.
            paths = [output["path"] for output in commit["outputs"]]
            references = {self.at(path) for path in paths if is_reference(path)}
            is_outdated = have_inputs_changed and commit.get("inputs") != digest
            if is_outdated or not references.issubset(input_urls):
                self.withdraw_commit(commit["shard"])


def open_job_folder(task: Task) -> JobFolder:
    """Return the folder of a task's job.

    In a worker, this reuses the ``JobFolder`` that has already read the job's record and plan.
    """
    return task.opened_folder if isinstance(task.opened_folder, JobFolder) else JobFolder(task.job_url)


def input_files(source: Source, name: str, run_url: str = "") -> list[InputFile]:
    """List the files of an input, in order of their logical names.

    If the run at ``run_url`` has recorded a listing of the paths, that listing is used.

    Raises:
        InputError: a recipe input is missing, or the parent is not complete.
    """
    if source.folder:
        return _parent_files(source)
    if source.parts:
        return files_of_parts(source.parts, lambda part: input_files(part, name, run_url))
    files = [without_needless_tag(file, run_url) for file in files_of_paths(source.paths, name, run_url)]
    return name_by_step(source.paths, files)


def _parent_files(source: Source) -> list[InputFile]:
    """List the files of a parent job's port, from the parent's manifest."""
    parent = JobFolder(source.folder)
    if not is_job(parent.url):
        raise InputError(
            "the result of another run is missing",
            where=parent.url,
            fix="run its recipe again, then this one, with --set inputs.NAME=RUN:job.port",
        )
    parent.publish_manifest()  # its last worker may have died between its commit and the manifest
    manifest = parent.manifest()
    if manifest is None:
        raise InputError(
            "a job was started before its input was complete",
            where=parent.url,
            expected=MANIFEST_JSON,
            got=f"{len(parent.done())} of {parent.num_shards()} shards done",
            fix="tokenmill resume",
        )
    return files_of_port(manifest, source.port, parent.at)


def _find_extension(path: str) -> str:
    """Return the full extension of a file, from the first dot of its name, such as ".jsonl.zst"."""
    file_name = path.rpartition("/")[2]
    return "." + file_name.partition(".")[2]
