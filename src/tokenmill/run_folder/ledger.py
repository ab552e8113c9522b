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
import time
from collections.abc import Iterator, Mapping, Set
from dataclasses import asdict
from functools import cached_property
from typing import Any

from tokenmill import storage
from tokenmill.errors import IdentityError, InputError, StorageError, TokenmillError, VersionError
from tokenmill.listing.input_files import InputFile
from tokenmill.listing.locations import files_of_paths
from tokenmill.run_folder.evidence.failures import final_failure
from tokenmill.run_folder.evidence.records import (
    UNKNOWN_LAUNCH,
    AttemptFailure,
    AttemptRecord,
    read_records,
)
from tokenmill.run_folder.files.commits import Commits, merge_commits
from tokenmill.run_folder.files.heartbeats import HeartbeatFiles, HeartbeatSender
from tokenmill.run_folder.files.latest import hide_latest, show_latest
from tokenmill.run_folder.files.layout import PER_GROUP, FileLayout, is_reference, number_of, resolve
from tokenmill.run_folder.files.marks import end_restoring, refuse_released
from tokenmill.run_folder.files.paths import (
    find_run,
    has_manifest,
    is_job,
    is_run,
    list_folder_names,
    locate_job_folder,
    locate_run_file,
    split_job_url,
)
from tokenmill.run_folder.files.places import Relocator, describe_place, resolve_links
from tokenmill.run_folder.files.removal import Remover, withdraw_progress
from tokenmill.run_folder.files.versions import build_version_keys
from tokenmill.run_folder.jobs.job import Job, Piece, Resources, Sharding, Task, Tolerance
from tokenmill.run_folder.jobs.kinds import read_kind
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
from tokenmill.run_folder.quota.attempts import AttemptFiles
from tokenmill.run_folder.quota.folding import Folding, folded_heartbeats, remove_leases
from tokenmill.run_folder.quota.release import release_ready
from tokenmill.run_folder.secrets import Redactor
from tokenmill.storage.names import JOB_YAML, MANIFEST_JSON

__all__ = ["FORMAT", "JobFolder", "input_files"]

FORMAT = 2
"""Version of the files in a job's folder. A job that was begun in format 1 keeps the paths of that."""
_REVISION = 10
"""The revision of a new job. ``compatibility.Change`` lists what each revision changed in the outputs."""


class JobFolder:
    """All reading and writing of one job's folder."""

    def __init__(self, url: str) -> None:
        self.url = url.rstrip("/")
        self.redactor = Redactor()
        self._commits = Commits(self.at("done"))
        self._layout = FileLayout(self.url, lambda: self._first_format == 1)
        self.attempt_files = AttemptFiles(self._layout)
        self.heartbeat_files = HeartbeatFiles(self._layout)
        self.folding = Folding(self._layout, self._commits)
        self._is_tidy = False
        self._intents: dict[str, dict[str, Any]] = {}

    def at(self, *parts: str) -> str:
        """URL of something in the folder, or of an output that refers to another job's file."""
        return resolve(self.url, *parts)

    @property
    def run_url(self) -> str:
        """Folder of the job's run; empty if it is in none."""
        return split_job_url(self.url).run_url

    @property
    def folder_name(self) -> str:
        """``NAME-IDENTITY``, which stays the same when the run is moved or copied."""
        return split_job_url(self.url).folder_name

    def _read_optional(self, *parts: str) -> dict[str, Any] | None:
        url = self.at(*parts)
        try:
            return dict(storage.read_json(url)) if storage.exists(url) else None
        except InputError:
            if storage.exists(url):  # else it was folded a moment ago
                raise
            return None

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

    def _describe_place(self, sources: Mapping[str, Source]) -> dict[str, Any]:
        urls = (url for source in sources.values() for url in source.urls)
        return describe_place(self.run_url, map(find_run, urls))

    def _write_record(self, record: Mapping[str, Any]) -> None:
        text = json.dumps(record, indent=2, ensure_ascii=False)  # valid YAML, and fast to parse
        storage.write_atomic(self.at(JOB_YAML), text.encode() + b"\n")
        for name in ("record", "job", "relocator"):
            self.__dict__.pop(name, None)

    @cached_property
    def record(self) -> dict[str, Any]:
        """Content of job.yaml.

        Raises:
            InputError: there is none.
            VersionError: it was written by another version.
        """
        try:
            record = json.loads(storage.read_bytes(self.at(JOB_YAML)))
        except ValueError as error:
            fix = "if an older version wrote it, start a new run folder"
            raise StorageError(f"{JOB_YAML} is not JSON", where=self.url, got=str(error), fix=fix) from error
        if record.get("format") not in (1, FORMAT):
            raise VersionError(
                "a job folder of another version",
                where=self.url,
                expected=f"format {FORMAT}",
                got=f"format {record.get('format')}",
                fix="run it with the version of tokenmill that wrote it, or start a new run folder",
            )
        return dict(record)

    @property
    def revision(self) -> int:
        """The revision that the job began with. To decide what to write, ask ``has_change`` instead."""
        is_recorded = "record" in self.__dict__ or is_job(self.url)
        return int(self.record.get("revision", 1)) if is_recorded else _REVISION

    @property
    def _first_format(self) -> int:
        return int(self.record.get("first_format", self.record["format"]))

    @cached_property
    def job(self) -> Job:
        """The job, as recorded."""
        value = dict(self.record["job"])
        value["after"] = tuple(value["after"])
        value["sharding"] = Sharding(**value["sharding"])
        value["resources"] = Resources(**value["resources"])
        value["tolerance"] = Tolerance(**value.get("tolerance", {}))  # missing in older records
        kind = read_kind(self.record.get("kind"), value["entry"], value["config"])
        return Job(**value, declared_kind=kind)

    @cached_property
    def relocator(self) -> Relocator:
        """Finds the paths of job.yaml after a run has moved."""
        return Relocator(self.run_url, self.record.get("place"), self.folder_name)

    @property
    def sources(self) -> dict[str, Source]:
        """Sources of the inputs, where they are now."""
        locate = self.relocator.locate
        return {name: recorded_source(value, locate) for name, value in self.record["sources"].items()}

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
        plans = _list_planned_rows(self, source)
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

    def heartbeat_at(self, launch: str, task: int) -> float | None:
        """Time of a task's last heartbeat by the store's clock; None if unknown."""
        return storage.written_at(self.heartbeat_url(launch, task))

    def heartbeat_url(self, launch: str, task: int) -> str:
        """URL of a task's heartbeat; that of a pool's worker is known once the heartbeat has been read."""
        return self.heartbeat_files.locate(launch, self.heartbeat_files.find_sender(launch, task))

    def _lease_url(self, launch: str, shard: int, generation: int) -> str:
        suffix = f".{generation}" if generation else ""
        return self.at(self._layout.path(f"leases/{launch}", f"{shard:05d}{suffix}.json"))

    def _quarantine_url(self, shard: int) -> str:
        return self.at(self._layout.path("quarantine", f"{shard:05d}.json"))

    def write_heartbeat(self, launch: str, beat: Mapping[str, Any]) -> None:
        """Write a task's heartbeat."""
        url = self.heartbeat_files.locate(launch, HeartbeatSender(beat["task"]))
        storage.write_atomic(url, storage.dump_json(dict(beat)), durable=False)

    def heartbeats(self, launch: str) -> dict[int, dict[str, Any]]:
        """Task index -> last heartbeat, for a launch."""
        single = self.heartbeat_files.read(launch, self.heartbeat_files.list_senders(launch))
        return single or {
            last["task"]: last for token, last in folded_heartbeats(self.url, set()) if token == launch
        }

    def started_tasks(self, launch: str) -> list[int]:
        """Sorted indices of the tasks of a launch that have written a heartbeat."""
        senders = self.heartbeat_files.list_senders(launch)
        in_pools = self.heartbeat_files.read(launch, [each for each in senders if each.is_pool])
        return sorted({*(each.first_task for each in senders), *in_pools})

    def heartbeat(self, launch: str, task: int) -> dict[str, Any] | None:
        """Last heartbeat of a task, if any."""
        return self.heartbeat_files.read_task(launch, task)

    def write_attempt(self, record: Mapping[str, Any]) -> None:
        """Write or rewrite the record of an attempt; failures and stops are written durably."""
        self.attempt_files.write(record)

    def attempts(self, part: str = "") -> list[dict[str, Any]]:
        """Records of attempts, by shard and start.

        Args:
            part: only those with this in their name: ``00007.`` for a shard, the token of a launch.
        """
        records = self.attempt_files.read(part)
        return sorted(
            records,
            key=lambda record: (record["shard"], record["started"], record["rank"], record["attempt"]),
        )

    def read_attempts(self, part: str = "") -> list[AttemptRecord]:
        """Return the result of ``attempts`` as ``AttemptRecord`` objects."""
        return list(map(AttemptRecord, self.attempts(part)))

    def read_first_ranks(self) -> list[AttemptRecord]:
        """Rank 0's record of each attempt, in any order."""
        return list(map(AttemptRecord, self.attempt_files.read_new(set(), only_rank0=True)))

    def rank_records(self, attempt: str) -> list[dict[str, Any]]:
        """Records of one attempt of an unfinished gang, by rank."""
        return self.attempt_files.read_ranks(attempt)

    def recent_attempts(self, part: str = "") -> list[dict[str, Any]]:
        """Return attempt records, with only one rank for a gang's attempts before its last saved progress.

        Only the later ones count for retries, and a month of a large gang has millions of records.
        """
        if self.job.layout != "gang" or self.done():
            return self.attempts(part)
        return self.attempt_files.read_recent(part, self.launch_number)

    def shard_history(self, shard: int) -> list[AttemptRecord]:
        """The ``recent_attempts`` at a shard, in order of their sequence numbers."""
        return read_records(self.recent_attempts(f"{shard:05d}."), self.launch_number)

    def quarantine_reason(self, shard: int) -> str:
        """Reason to quarantine a shard; empty if it is retried."""
        failure = final_failure(self.shard_history(shard), self.job.resources)
        return failure.message if failure else ""

    def quarantine_if_due(self, shard: int) -> bool:
        """Quarantine a shard that has no attempts left; False if it is retried."""
        if failure := final_failure(self.shard_history(shard), self.job.resources):
            self.quarantine(shard, failure)
        return failure is not None

    def last_class(self, shard: int) -> str:
        """Failure class of the last attempt at a shard; empty if there was none or it did not fail."""
        records = self.shard_history(shard)
        return records[-1].kind if records and records[-1].has_class else ""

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

    def is_cancelled(self) -> bool:
        """Whether the user has cancelled the job."""
        return storage.exists(self.at("cancelled.json"))

    def mark_stopped_at(self, step: int) -> None:
        """Keep a training that has reached its ``stop_at_step`` from starting again, as ``cancel`` does."""
        mark = {"cancelled": time.time(), "stopped_at_step": step}
        storage.write_atomic(self.at("cancelled.json"), storage.dump_json(mark))

    def read_stopped_step(self) -> int:
        """Return the step that ``mark_stopped_at`` has recorded; 0 if there is none."""
        with contextlib.suppress(TokenmillError):  # the job is not cancelled, or its mark is cut off
            return int(storage.read_json(self.at("cancelled.json")).get("stopped_at_step", 0))
        return 0

    def num_stopped(self) -> int:
        """Number of attempts that saved their progress and stopped on request."""
        return sum(record.outcome == "stopped" for record in self.read_attempts())

    def intent(self, launch: str) -> dict[str, Any]:
        """Immutable record of a launch's request; empty if there is none."""
        if not self._intents.get(launch):  # it may have been recorded since
            self._intents[launch] = self._read_optional("submissions", launch, "intent.json") or {}
        return self._intents[launch]

    def launch_number(self, launch: str) -> int:
        """Place of a launch among those of the job, from 0."""
        return int(self.intent(launch).get("number", UNKNOWN_LAUNCH))

    def launch_order(self) -> list[str]:
        """Tokens of recorded launches, oldest first."""
        intents = [
            (intent["number"], token)
            for token in storage.list_names(self.at("submissions"))
            if (intent := self._read_optional("submissions", token, "intent.json")) is not None
        ]
        return [token for _, token in sorted(intents)]

    def num_idle_launches(self) -> int:
        """Number of most recent consecutive launches in which no task began an attempt.

        Launches before the last reset do not count, nor those that waited for parents.
        """
        url = self.at("forgiven.json")
        num_reset = int(storage.read_json(url)["launches"]) if storage.exists(url) else 0
        idle = 0
        for launch in reversed(self.launch_order()[num_reset:]):
            if self.attempt_files.has_begun(launch):
                break
            idle += not self.intent(launch)["after"]
        return idle

    def reset_idle_launches(self) -> None:
        """Reset the count of idle launches."""
        if order := self.launch_order():
            storage.write_atomic(self.at("forgiven.json"), storage.dump_json({"launches": len(order)}))

    def output_tail(self, launch: str = "") -> str:
        """Tail of the output of a launch's tasks; empty if there is none."""
        folder = self.at("submissions", launch or "none")
        names = [name for name in storage.list_names(folder) if name.endswith(".out")]
        texts = (storage.read_bytes(storage.join(folder, name)) for name in reversed(names))
        output = next((text for text in texts if text.strip()), b"")
        return " ".join(output[-400:].decode(errors="replace").split())

    def log_url(self, shard: int, attempt: str, rank: int = 0) -> str:
        """URL under which an attempt writes its log; ``attempt_files.find_log`` also finds a folded one."""
        return self.at(self.attempt_files.log_path(shard, attempt, rank))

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

    def quarantine(self, shard: int, reason: str | AttemptFailure) -> None:
        """Quarantine a shard: no task attempts it again until it is released."""
        facts = {"reason": reason} if isinstance(reason, str) else reason.to_json("reason")
        storage.publish_once(self._quarantine_url(shard), storage.dump_json({"shard": shard, **facts}))

    def quarantined(self) -> dict[int, str]:
        """Quarantined shard -> reason."""
        return {shard: failure.message for shard, failure in self.final_failures().items()}

    def final_failures(self) -> dict[int, AttemptFailure]:
        """Quarantined shard -> its failure."""
        records = [storage.read_json(self.at(path)) for path in self._layout.paths("quarantine")]
        return {record["shard"]: AttemptFailure.from_json(record, "reason") for record in records}

    def release(self) -> None:
        """Take all shards out of quarantine and reset their failure counts."""
        for record in map(AttemptRecord, self.recent_attempts()):
            if record.has_failed:
                self.write_attempt({**record.stored, "outcome": "forgiven"})
        Remover(self.url, is_state=True).remove_all(self._layout.paths("quarantine"))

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

    def upgrade(self) -> None:
        """Record the current format, so that earlier releases refuse folded and released files."""
        if self.record["format"] != FORMAT:
            self._write_record(self.record | {"format": FORMAT, "first_format": self._first_format})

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


def _list_planned_rows(folder: JobFolder, source: Source) -> Iterator[list[list[Any]]]:
    """Yield the file lists from the plans of related jobs that read the same results as ``source``."""

    def identify(each: Source) -> set[tuple[str, str]]:
        return {(resolve_links(result.folder), result.port) for result in each.results}

    results = identify(source)
    for other in map(JobFolder, _list_relatives(folder)):
        for url in filter(storage.exists, (other.at("plan.jsonl"), other.at("withdrawn", "plan.jsonl"))):
            with contextlib.suppress(InputError, StorageError, VersionError, KeyError):  # `verify` reports it
                names = [name for name, each in other.sources.items() if identify(each) == results]
                yield from (load_header(url)["files"][name] for name in names)


def _list_relatives(folder: JobFolder) -> Iterator[str]:
    """Yield a job's folder, then those of the jobs that it may extend, branch off, work with or repeat."""
    yield folder.url
    runs = [folder.run_url] if is_run(folder.run_url) else []
    if runs and (original := storage.read_json(locate_run_file(folder.run_url)).get("repeats")):
        runs.append(original)
    urls = [locate_job_folder(run_url, name) for run_url in runs for name in list_folder_names(run_url)]
    yield from (url for url in urls if split_job_url(url).job == folder.job.name)
    yield from (result.folder for source in folder.sources.values() for result in source.results)
    yield from urls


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
