"""The ledger: the paths and records of a job's folder, which are the only source of truth.

    jobs/<name>-<identity>/
      job.yaml             the job's definition, kind and sources; written as JSON, which is valid YAML
      plan.jsonl           the shards, written once
      submissions/<launch>/  intent, batch scripts, receipts
      leases/<launch>/     advisory: which task took which shard
      heartbeats/<launch>/ one per task or pool, rewritten while it lives; the journals of pools
      attempts/            one record per attempt
      logs/                one log per attempt
      folded/              archives of heartbeats, records and logs that no longer change
      data/                outputs under names that hold the attempt
      done/                commit records: the first attempt to publish one wins
      quarantine/          shards that failed too often
      progress/            checkpoints of a gang, or stages of a divided job, shared by its attempts
      curves/              the numbers of every step of a training, for live curves
      episodes/            the best and the worst episode of some steps of a reinforcement learning
      starts.json          the options and the checkpoint that a training began with
      status/              step, loss and times of each attempt of a training
      verdicts/            causes of a gang's failed attempts; see ``nodes.blame``
      pause.json           a server's refusal, after which all tasks wait
      last_failure.json    cause of a gang's newest failure
      now.json             progress message of a running attempt
      stall.json           message of an attempt that has stalled on a document
      manifest.json        published when every shard is done; what the next job reads
      readers/             other runs that read its results, for ``gc``
      released/            ports whose files were removed to save space
      withdrawn/           records that no longer count, as they were

Large jobs have a subfolder for every group of a thousand shards; see ``files.layout``.

To publish a file is to create it whole, unless it exists. To fold files is to pack many small ones into one.
To withdraw a record is to move it to ``withdrawn/``. A port is a named output of a job, and a source says
where an input comes from. A divided job works in stages, whose shards exchange scratch files.

Scheduler ids, states and exit codes are hints. A shard is done when its commit record exists, whatever a
scheduler reports.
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
from tokenmill.listing.input_files import InputFile
from tokenmill.listing.locations import files_of_paths
from tokenmill.run_folder.files.commits import merge_commits
from tokenmill.run_folder.files.latest import hide_latest, show_latest
from tokenmill.run_folder.files.layout import PER_GROUP, is_reference, number_of
from tokenmill.run_folder.files.marks import end_restoring, refuse_released
from tokenmill.run_folder.files.paths import (
    has_manifest,
    is_job,
)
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
)
from tokenmill.run_folder.jobs.workload import STAGES_FOLDER
from tokenmill.run_folder.quota.folding import Folding, remove_leases
from tokenmill.run_folder.quota.release import release_ready
from tokenmill.storage.names import MANIFEST_JSON

__all__ = ["FORMAT", "JobFolder", "input_files"]

_REVISION = 10
"""The revision of a new job. ``compatibility.Change`` lists what each revision changed in the outputs."""


class JobFolder(JobRecords):
    """All reading and writing of one job's folder."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.folding = Folding(self._layout, self._commits)
        self._is_tidy = False

    # the job

    def write_job(
        self, job: Job, identity: str, sources: Mapping[str, Source], edits: Mapping[str, str] | None = None
    ) -> None:
        """Record the job, or check that the folder holds the same job.

        Resources may change between launches, so the record is rewritten. ``edits`` is ``Node.edits``.

        Raises:
            IdentityError: the folder holds another job.
        """
        record = {
            "format": FORMAT,
            **build_version_keys(self.run_url),
            "revision": _REVISION,
            "identity": identity,
            "job": json.loads(storage.dump_json(job.recorded())),
            "sources": {
                name: json.loads(storage.dump_json(asdict(source))) for name, source in sources.items()
            },
            "kind": asdict(job.kind),
            "place": self._describe_place(sources),
        }
        if edits:
            record["edits"] = dict(edits)
        if is_job(self.url):
            old = self.record["identity"]
            if old != identity:
                raise IdentityError(
                    "the folder holds another job",
                    where=self.url,
                    expected=f"identity {identity}",
                    got=f"identity {old}",
                    fix="use another run folder, or remove this one",
                )
            record["first_format"] = self._first_format
            record["revision"] = self.revision
            # A plan of an earlier release has no place of its own.
            record["first_home"] = self.record.get("first_home", self.relocator.home)
            if (first := self.record.get("first_sources", self.record["sources"])) != record["sources"]:
                record["first_sources"] = first  # outputs may be named after them
            self._store_moves(sources)
        self._write_record(record)

    def _store_moves(self, sources: Mapping[str, Source]) -> None:
        """After a move, give the plan the new paths, or each of thousands of tasks would search for them."""
        recorded = {name: recorded_source(value) for name, value in self.record["sources"].items()}
        if (self.relocator.has_moved or recorded != sources) and storage.exists(self.at("plan.jsonl")):
            with contextlib.suppress(StorageError):  # the plan's reader reports a damage
                named = [result.folder for source in sources.values() for result in source.results]
                store_relocated_plan(self.at("plan.jsonl"), self._describe_place(sources), named)
            self.__dict__.pop("_plan_header", None)

    @property
    def revision(self) -> int:
        """The revision that the job began with. To decide what to write, ask ``has_change`` instead."""
        is_recorded = "record" in self.__dict__ or is_job(self.url)
        return int(self.record.get("revision", 1)) if is_recorded else _REVISION

    # the plan

    def ensure_plan(self) -> Plan:
        """The plan; the first caller makes and publishes it.

        Raises:
            InputError: an input is missing, empty, or has changed since the plan was made, or was released.
        """
        self.prepare_plan()
        return self.plan()

    def prepare_plan(self) -> None:
        """Check that no input was released to save space, and publish the plan if there is none."""
        for name, source in self.sources.items():
            for result in source.results:
                self._refuse_released(name, result, is_same_run=bool(source.folder))
        if not self.has_plan():
            self.publish_plan()

    def has_plan(self) -> bool:
        """Whether the plan is published."""
        return storage.exists(self.at("plan.jsonl"))

    def _refuse_released(self, name: str, source: Source, *, is_same_run: bool) -> None:
        try:
            refuse_released(source.folder, source.port, f"{self.url}, input {name}", is_same_run=is_same_run)
        except InputError:
            if not has_manifest(self.url):  # else a surplus task, with nothing to do
                raise

    def list_input(self, name: str) -> list[InputFile]:
        """List the files of an input, under the logical names that they had before any run was renamed."""
        source = self.sources[name]
        if len(source.results) < 2:
            return input_files(source, name, self.run_url)
        plans = list_planned_rows(self, source)
        return files_of_parts(source.parts, lambda part: input_files(part, name, self.run_url), plans)

    def publish_plan(self) -> None:
        """Make the plan from the inputs as they are now and publish it, unless there is one."""
        files = {name: self.list_input(name) for name in self.sources}
        shards = make_plan(self.job, files)
        inputs = digest_of(files)
        header = {"format": FORMAT, "identity": self.record["identity"], "inputs": inputs}
        header["place"] = self._describe_place(self.sources)
        # Withdraw first: once the plan exists, other tasks take every commit record for a finished shard.
        self._withdraw_stale(inputs, {file.url for listed in files.values() for file in listed})
        storage.publish_once(self.at("plan.jsonl"), dump_plan(header, shards, files))

    def _withdraw_stale(self, inputs: str, urls: Set[str]) -> None:
        """After a plan was withdrawn, drop the work that is based on other inputs than the new plan's."""
        old, is_same = self.at("withdrawn", "plan.jsonl"), False
        if not storage.exists(old):
            return
        with contextlib.suppress(StorageError):  # a damaged plan counts as different
            is_same = load_header(old).get("inputs") == inputs
        for info in () if is_same else storage.list_files(self.at("progress")):
            if not storage.exists(self.at("plan.jsonl")):  # another worker may be ahead of this one
                withdraw_progress(self.url, info.url, f"withdrawn/progress-before-{inputs[:10]}")
        for commit in list(self.commits()):  # another worker may have committed under the new plan already
            referred = {self.at(each["path"]) for each in commit["outputs"] if is_reference(each["path"])}
            if not referred <= urls or not (is_same or commit.get("inputs") == inputs):
                self.withdraw_commit(commit["shard"])

    @cached_property
    def _plan_header(self) -> dict[str, Any]:
        return load_header(self.at("plan.jsonl"))

    @property
    def plan_inputs(self) -> str:
        """Digest of the inputs that the plan was made from; empty if it is not recorded."""
        return str(self._plan_header.get("inputs", ""))

    def planned_bytes(self, name: str) -> int:
        """Bytes of all files of an input, as planned."""
        return sum(file[2] for file in self._plan_header["files"].get(name, ()))

    def planned_files(self, name: str) -> dict[str, str]:
        """URL -> logical name of the files of an input, as planned."""
        return {file[0]: file[1] for file in self._plan_header["files"].get(name, ())}

    def list_planned_pieces(self, name: str) -> tuple[Piece, ...]:
        """Return the files of an input, each as one piece. A worker has read their list already."""
        return Plan(self._plan_header, ()).list_files(name)

    @cached_property
    def referable(self) -> dict[str, frozenset[str]]:
        """Value of ``Task.referable``; empty if shards of format 1 may have copied parts of the files."""
        ports = [name for name, source in self.sources.items() if source.port and self._first_format > 1]
        bases = {
            name: (file.rpartition("/")[2] for file in self.planned_files(name).values()) for name in ports
        }
        return {name: frozenset(f".{base.partition('.')[2]}" for base in bases[name]) for name in ports}

    def plan(self) -> Plan:
        """The published plan.

        Raises:
            IdentityError: it belongs to another job.
        """
        header, plan = load_plan(self.at("plan.jsonl"))
        if header["identity"] != self.record["identity"]:
            raise IdentityError(
                "the plan belongs to another job",
                where=self.at("plan.jsonl"),
                expected=f"identity {self.record['identity']}",
                got=f"identity {header['identity']}",
                fix="use another run folder",
            )
        self.__dict__["_plan_header"] = header  # it lists all input, and is most of the file
        return plan

    def num_shards(self) -> int | None:
        """Number of shards; None before the plan is made."""
        if "_plan_header" not in self.__dict__ and not storage.exists(self.at("plan.jsonl")):
            return None
        return int(self._plan_header["num_shards"])

    # leases, attempts, commits

    def lease(self, launch: str, shard: int, holder: Mapping[str, Any], generation: int = 0) -> bool:
        """Take an advisory lease on a shard within a launch; False if another task has it.

        ``holder`` must have the key ``task``. ``generation`` increases by one with each takeover.
        """
        url = self._lease_url(launch, shard, generation)
        return storage.publish_once(url, storage.dump_json(dict(holder)), durable=False)

    def leased(self, launch: str) -> dict[int, int]:
        """Shards taken within a launch, with the newest generation of their leases."""
        newest: dict[int, int] = {}
        for path in self._layout.paths(f"leases/{launch}"):
            shard, *generation = path.rpartition("/")[2].removesuffix(".json").split(".")
            newest[int(shard)] = max(newest.get(int(shard), 0), int(generation[0]) if generation else 0)
        return newest

    def taken_shards(self, launch: str, group: int) -> set[int]:
        """Return the shards of a group that are leased within a launch, quarantined or done."""
        leased = set(map(number_of, self._layout.paths(f"leases/{launch}", group)))
        return leased | self.settled_shards(group)

    def settled_shards(self, group: int) -> set[int]:
        """Return the shards of a group that are quarantined or done."""
        paths = self._layout.paths("quarantine", group)
        return {*map(number_of, paths), *self._commits.indices_of(group)}

    def holder(self, launch: str, shard: int, generation: int) -> dict[str, Any]:
        """Holder of a lease."""
        return dict(storage.read_json(self._lease_url(launch, shard, generation)))

    def leased_at(self, launch: str, shard: int, generation: int) -> float | None:
        """Time of a lease by the store's clock; None if unknown."""
        return storage.written_at(self._lease_url(launch, shard, generation))

    def _lease_url(self, launch: str, shard: int, generation: int) -> str:
        suffix = f".{generation}" if generation else ""
        return self.at(self._layout.path(f"leases/{launch}", f"{shard:05d}{suffix}.json"))

    def is_settled(self, shard: int) -> bool:
        """Whether a shard needs no more work: it is done or quarantined, or the job is cancelled."""
        return self.is_done(shard) or storage.exists(self._quarantine_url(shard)) or self.is_cancelled()

    def is_done(self, shard: int) -> bool:
        """Whether a shard has a commit record."""
        return self._commits.has(shard)

    def seems_done(self, shard: int) -> bool:
        """Check cheaply for a shard's commit record on a file system. On NFS the answer may be stale."""
        urls = self._commits.url_of(shard), self._commits.segment_url(shard)
        return any(os.path.exists(storage.local_path(url)) for url in urls)

    def commit(self, record: Mapping[str, Any]) -> bool:
        """Publish a commit record; False if another attempt was first."""
        return self._commits.publish(record)

    def done_url(self, shard: int) -> str:
        """URL of a shard's commit record."""
        return self._commits.url_of(shard)

    def committed(self, shard: int) -> dict[str, Any]:
        """Commit record of a shard that is done; raises as ``Commits.read``."""
        return self._commits.read(shard)

    def done(self) -> set[int]:
        """Indices of the shards that are done."""
        return self._commits.indices()

    def commits(self) -> Iterator[dict[str, Any]]:
        """Commit records in order of shards."""
        return iter(self._commits)

    def fold_commits(self) -> int:
        """Fold the records of every full thousand of shards into one file; returns how many thousands."""
        return self._commits.fold()

    # withdrawal

    def withdraw(self, name: str) -> None:
        """Invalidate a record by moving it to ``withdrawn/``; a crash may leave it in both places."""
        for cached in ("_plan_header", "referable"):
            self.__dict__.pop(cached, None)
        if name == MANIFEST_JSON:
            hide_latest(self.url)
        if storage.exists(self.at(name)):
            if name == MANIFEST_JSON:
                end_restoring(self.url)
                # A late attempt may have published a step whose rows were removed with the others.
                self._remove_stage_files("done", "claims")
            storage.write_atomic(self.at("withdrawn", name), storage.read_bytes(self.at(name)))
            storage.remove(self.at(name))

    def withdraw_commit(self, shard: int) -> None:
        """Mark a shard as not done: withdraw its commit record and remove its leases."""
        self._commits.unfold(shard)
        self.withdraw(self.done_url(shard).removeprefix(self.url + "/"))
        remove_leases(self._layout, shard // PER_GROUP, {shard})

    def drop_commits(self, shards: Set[int]) -> None:
        """Mark shards as not done without keeping their records, which may be a hundred thousand."""
        self._commits.remove(shards)

    # the manifest

    def manifest(self) -> dict[str, Any] | None:
        """The published manifest; None while the job is not complete."""
        return self._read_optional(MANIFEST_JSON)

    def finish(self, launch: str) -> bool:
        """Publish the manifest if every shard is done; True if they are.

        Only one task of a launch does it, since they finish together and merging many records is expensive.
        If that task dies, the driver or the first reader of the manifest does it.
        """
        num_shards = self.num_shards()
        if num_shards is None or not self._commits.has_all(num_shards):
            return False
        claim = storage.dump_json({"launch": launch})
        if storage.publish_once(self.at("submissions", launch, "finished.json"), claim, durable=False):
            self.publish_manifest()
            self.folding.after_job(num_shards, has_ended=False)
        return True

    def tidy(self) -> None:
        """Remove and fold the leftover files of a complete job. Call it only after all tasks have ended."""
        if not self._is_tidy:  # the driver asks at every poll
            self._is_tidy = True
            self._remove_stages()
            release_ready(self.url)
            self.folding.after_job(self.num_shards() or 0, has_ended=True)

    def publish_manifest(self) -> bool:
        """Publish the manifest if every shard is done; True if it exists afterwards."""
        if has_manifest(self.url):
            return True
        num_shards = self.num_shards()
        if num_shards is None or not self._commits.has_all(num_shards):
            return False
        self._commits.sync()
        manifest = merge_commits(self.record, self.commits())
        if manifest["num_shards"] < num_shards:  # records were withdrawn or folded meanwhile
            return False
        if storage.publish_once(self.at(MANIFEST_JSON), storage.dump_json(manifest, indent=1)):
            release_ready(self.url)
            show_latest(self.url)
            self._remove_stages()
        return True

    def _remove_stages(self) -> None:
        """Free the scratch space of a divided job. The records go first, since a repair would trust them."""
        has_stages = self.job.kind.division or self.job.kind.is_built_in_for("examples")
        if has_stages and ((self.num_shards() or 0) > 1 or self.job.config.get("source_weights")):
            self._remove_stage_files("done", "rows", "claims")
            Remover(self.url).remove_tree(STAGES_FOLDER)

    def _remove_stage_files(self, *kinds: str) -> None:
        for kind in kinds:
            for stage in storage.list_names(self.at(STAGES_FOLDER, kind)):
                Remover(self.url).remove_tree(f"{STAGES_FOLDER}/{kind}/{stage}")


def open_job_folder(task: Task) -> JobFolder:
    """Return the folder of a task's job; in a worker, with the record and the plan that it has read."""
    return task.opened_folder if isinstance(task.opened_folder, JobFolder) else JobFolder(task.job_url)


def input_files(source: Source, name: str, run_url: str = "") -> list[InputFile]:
    """Files of an input, in order of logical names; as the run at ``run_url`` has pinned them, if it has.

    Raises:
        InputError: a recipe input is missing, or the parent is not complete.
    """
    if source.folder:
        return _parent_files(source)
    if source.parts:
        return files_of_parts(source.parts, lambda part: input_files(part, name, run_url))
    return name_by_step(source.paths, files_of_paths(source.paths, name, run_url))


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
