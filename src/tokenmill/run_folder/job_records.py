"""The records of a job's definition, launches, heartbeats, attempts and quarantine.

A *launch* is one start of a job's tasks, and is named by a *token*. Its *intent* is the record of what was
requested. An *attempt* is one try at a shard, and a shard that has failed too often is *quarantined*. A
*gang* is a job whose ranks start together, as in training. To *fold* files is to pack them into one archive.

Callers use the subclass ``ledger.JobFolder``, which adds the plan, the leases, the commits and the manifest.
Besides those, a job's folder holds:

    submissions/<launch>/  the intent, batch scripts and submission receipts
    heartbeats/<launch>/   one file per task or worker pool, rewritten while it lives; the journals of pools
    attempts/              one record per attempt
    logs/                  one log per attempt
    folded/                archives of heartbeats, records and logs that no longer change
    quarantine/            shards that failed too often
    progress/              checkpoints of a gang, or stages of a divided job, shared by its attempts
    curves/                the metrics of every training step, for live curves
    episodes/              the best and the worst episode of some reinforcement learning steps
    starts.json            the options and the checkpoint that a training job started with
    cpu_microbatch.json    the microbatch size that a fine-tuning job on CPUs keeps in all its attempts
    status/                step, loss and times of each attempt of a training job
    verdicts/              causes of a gang's failed attempts; see ``nodes.blame``
    pause.json             a server's refusal, after which all tasks wait
    last_failure.json      cause of a gang's newest failure
    now.json               progress message of a running attempt
    stall.json             message of an attempt that has stalled on a document
    readers/               other runs that read the job's results, for ``gc``
    released/              output ports whose files were removed to save space
"""

import contextlib
import json
import time
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError, StorageError, TokenmillError, VersionError
from tokenmill.migrations.records import upgrade_job_record
from tokenmill.run_folder.evidence.failures import final_failure
from tokenmill.run_folder.evidence.records import UNKNOWN_LAUNCH, AttemptFailure, AttemptRecord, read_records
from tokenmill.run_folder.files.commits import Commits
from tokenmill.run_folder.files.heartbeats import HeartbeatFiles, HeartbeatSender
from tokenmill.run_folder.files.layout import FileLayout, resolve
from tokenmill.run_folder.files.paths import (
    find_run,
    is_run,
    list_folder_names,
    locate_job_folder,
    split_job_url,
)
from tokenmill.run_folder.files.places import Relocator, describe_place, resolve_links
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.files.run_file import read_run_file
from tokenmill.run_folder.jobs.job import Job, Resources, Sharding, Tolerance
from tokenmill.run_folder.jobs.kinds import read_kind
from tokenmill.run_folder.jobs.plan import load_header
from tokenmill.run_folder.jobs.sources import Source, recorded_source
from tokenmill.run_folder.quota.attempts import AttemptFiles
from tokenmill.run_folder.quota.folding import folded_heartbeats
from tokenmill.run_folder.secrets import Redactor
from tokenmill.run_folder.secrets.streams import clean_text
from tokenmill.storage.names import JOB_YAML

FORMAT = 2
"""The version of a job folder's layout. A job that started in format 1 keeps that format's paths."""


class JobRecords:
    """The paths of a job's folder, and the records that describe the job and its tasks."""

    def __init__(self, url: str) -> None:
        self.url = url.rstrip("/")
        self.redactor = Redactor()
        self._commits = Commits(self.at("done"))
        self._layout = FileLayout(self.url, lambda: self._first_format == 1)
        self.attempt_files = AttemptFiles(self._layout)
        self.heartbeat_files = HeartbeatFiles(self._layout)
        self._intents: dict[str, dict[str, Any]] = {}

    def at(self, *parts: str) -> str:
        """Return the URL of a path in the job folder.

        If the path is an output that refers to another job's file, the URL of that file is returned.
        """
        return resolve(self.url, *parts)

    @property
    def run_url(self) -> str:
        """The folder of the job's run, or an empty string if the job is not in a run."""
        return split_job_url(self.url).run_url

    @property
    def folder_name(self) -> str:
        """The job folder's name, ``NAME-IDENTITY``. It stays the same when the run is moved or copied."""
        return split_job_url(self.url).folder_name

    def _read_optional(self, *parts: str) -> dict[str, Any] | None:
        """Read a JSON file in the job folder, or return None if it does not exist."""
        url = self.at(*parts)
        try:
            return dict(storage.read_json(url)) if storage.exists(url) else None
        except InputError:
            if storage.exists(url):  # otherwise it was moved into an archive between the check and the read
                raise
            return None

    def _clear_cached(self, *names: str) -> None:
        """Clear the named cached properties, so that they read their files again."""
        for name in names:
            self.__dict__.pop(name, None)

    # The definition, in job.yaml

    @cached_property
    def record(self) -> dict[str, Any]:
        """The content of job.yaml, in today's form.

        Raises:
            InputError: the file does not exist.
            VersionError: it was written by an incompatible version of tokenmill.
        """
        try:
            record = json.loads(storage.read_bytes(self.at(JOB_YAML)))
        except ValueError as error:
            fix = "if an older version wrote it, start a new run folder"
            raise StorageError(f"{JOB_YAML} is not JSON", where=self.url, got=str(error), fix=fix) from error
        if record.get("format") not in (1, FORMAT):
            raise VersionError(
                "the job folder was written by another version of tokenmill",
                where=self.url,
                expected=f"format {FORMAT}",
                got=f"format {record.get('format')}",
                fix="run it with the version of tokenmill that wrote it, or start a new run folder",
            )
        return upgrade_job_record(record)

    @cached_property
    def job(self) -> Job:
        """The job's definition, as stored in job.yaml."""
        value = dict(self.record["job"])
        value["after"] = tuple(value["after"])
        value["sharding"] = Sharding(**value["sharding"])
        value["resources"] = Resources(**value["resources"])
        value["tolerance"] = Tolerance(**value.get("tolerance", {}))  # missing in older records
        kind = read_kind(self.record.get("kind"), value["entry"], value["config"])
        return Job(**value, declared_kind=kind)

    @property
    def sources(self) -> dict[str, Source]:
        """The source of each input by name, with paths updated if the run was moved."""
        locate = self.relocator.locate
        return {name: recorded_source(value, locate) for name, value in self.record["sources"].items()}

    @cached_property
    def relocator(self) -> Relocator:
        """The object that maps the paths in job.yaml to their current locations after a move."""
        return Relocator(self.run_url, self.record.get("place"), self.folder_name)

    @property
    def _first_format(self) -> int:
        """The format in which the job folder was created, which determines its paths."""
        return int(self.record.get("first_format", self.record["format"]))

    def _describe_location(self, sources: Mapping[str, Source]) -> dict[str, Any]:
        """Describe where this run and the runs that it reads are, so that they can be found after a move."""
        urls = (url for source in sources.values() for url in source.urls)
        return describe_place(self.run_url, map(find_run, urls))

    def _write_record(self, record: Mapping[str, Any]) -> None:
        text = json.dumps(record, indent=2, ensure_ascii=False)  # valid YAML, and fast to parse
        storage.write_atomic(self.at(JOB_YAML), text.encode() + b"\n")
        self._clear_cached("record", "job", "relocator")

    def _keep_origin(self, record: dict[str, Any]) -> None:
        """Copy the job's initial format, run path and sources into its new ``record``."""
        record["first_format"] = self._first_format
        # A plan need not record where the run was.
        record["first_home"] = self.record.get("first_home", self.relocator.home)
        first_sources = self.record.get("first_sources", self.record["sources"])
        if first_sources != record["sources"]:
            record["first_sources"] = first_sources  # outputs may be named after them

    def upgrade(self) -> None:
        """Mark the job folder as having the current format.

        A reader of format 1 then refuses the folder. It cannot handle files that were packed into archives,
        or outputs that were removed to save space.
        """
        if self.record["format"] != FORMAT:
            self._write_record(self.record | {"format": FORMAT, "first_format": self._first_format})

    # Launches

    def intent(self, launch: str) -> dict[str, Any]:
        """Return the immutable record of what a launch requested, or an empty dict if there is none."""
        if not self._intents.get(launch):  # do not trust a cached miss: the intent may exist by now
            self._intents[launch] = self._read_optional("submissions", launch, "intent.json") or {}
        return self._intents[launch]

    def launch_number(self, launch: str) -> int:
        """Return the position of a launch among the job's launches, counted from 0."""
        return int(self.intent(launch).get("number", UNKNOWN_LAUNCH))

    def launch_order(self) -> list[str]:
        """Return the tokens (ids) of the job's recorded launches, oldest first."""
        intents = [
            (intent["number"], token)
            for token in storage.list_names(self.at("submissions"))
            if (intent := self._read_optional("submissions", token, "intent.json")) is not None
        ]
        return [token for _, token in sorted(intents)]

    def num_idle_launches(self) -> int:
        """Return the number of most recent consecutive launches in which no task started an attempt.

        Launches before the last ``reset_idle_launches`` do not count, nor do launches that waited for parent
        jobs.
        """
        url = self.at("forgiven.json")
        num_reset = int(storage.read_json(url)["launches"]) if storage.exists(url) else 0
        num_idle = 0
        for launch in reversed(self.launch_order()[num_reset:]):
            if self.attempt_files.has_begun(launch):
                break
            if not self.intent(launch)["after"]:
                num_idle += 1
        return num_idle

    def reset_idle_launches(self) -> None:
        """Reset the count of launches in which no task started an attempt."""
        if order := self.launch_order():
            storage.write_atomic(self.at("forgiven.json"), storage.dump_json({"launches": len(order)}))

    def output_tail(self, launch: str = "") -> str:
        """Return the last 400 characters that a task of a launch printed, as one line without secrets.

        The text comes from the last ``.out`` file that is not blank. Returns an empty string if there is
        none.
        """
        folder = self.at("submissions", launch or "none")
        names = [name for name in storage.list_names(folder) if name.endswith(".out")]
        texts = (storage.read_bytes(storage.join(folder, name)) for name in reversed(names))
        output = next((text for text in texts if text.strip()), b"")
        # Redact more than is shown, since half of a secret would not be recognized.
        line = " ".join(output[-65_536:].decode(errors="replace").split())
        return clean_text(self.redactor.text(line))[-400:]

    # Heartbeats

    def write_heartbeat(self, launch: str, beat: Mapping[str, Any]) -> None:
        """Write a task's heartbeat."""
        url = self.heartbeat_files.locate(launch, HeartbeatSender(beat["task"]))
        storage.write_atomic(url, storage.dump_json(dict(beat)), durable=False)

    def heartbeat(self, launch: str, task: int) -> dict[str, Any] | None:
        """Return the last heartbeat of a task, or None if there is none."""
        return self.heartbeat_files.read_task(launch, task)

    def heartbeats(self, launch: str) -> dict[int, dict[str, Any]]:
        """Return the last heartbeat of each task of a launch, by task index."""
        in_files = self.heartbeat_files.read(launch, self.heartbeat_files.list_senders(launch))
        if in_files:
            return in_files
        # The launch's heartbeat files may have been packed into an archive.
        archived = folded_heartbeats(self.url, set())
        return {heartbeat["task"]: heartbeat for token, heartbeat in archived if token == launch}

    def heartbeat_at(self, launch: str, task: int) -> float | None:
        """Return the storage timestamp of a task's last heartbeat, or None if it is unknown."""
        return storage.written_at(self.heartbeat_url(launch, task))

    def heartbeat_url(self, launch: str, task: int) -> str:
        """Return the URL of a task's heartbeat file.

        The workers of a pool share one file, which is known only after the worker's heartbeat has been read.
        """
        return self.heartbeat_files.locate(launch, self.heartbeat_files.find_sender(launch, task))

    def started_tasks(self, launch: str) -> list[int]:
        """Return the sorted indices of a launch's tasks that have written a heartbeat."""
        senders = self.heartbeat_files.list_senders(launch)
        in_pools = self.heartbeat_files.read(launch, [sender for sender in senders if sender.is_pool])
        return sorted({*(sender.first_task for sender in senders), *in_pools})

    # Attempts

    def write_attempt(self, record: Mapping[str, Any]) -> None:
        """Write or rewrite the record of an attempt; failures and stops are written durably."""
        self.attempt_files.write(record)

    def attempts(self, part: str = "") -> list[dict[str, Any]]:
        """Return the job's attempt records, sorted by shard and start time.

        Args:
            part: a text that the record's file name must contain, such as ``00007.`` for a shard, or the id
                of a launch. If it is empty, all records are returned.
        """
        records = self.attempt_files.read(part)
        return sorted(
            records,
            key=lambda record: (record["shard"], record["started"], record["rank"], record["attempt"]),
        )

    def read_attempts(self, part: str = "") -> list[AttemptRecord]:
        """Return the result of ``attempts`` as ``AttemptRecord`` objects."""
        return list(map(AttemptRecord, self.attempts(part)))

    def read_shard_attempts(self, shard: int) -> list[AttemptRecord]:
        """Return the records of all attempts at a shard."""
        return self.read_attempts(f"{shard:05d}.")

    def read_rank_attempt(self, shard: int, attempt: str, rank: int) -> list[AttemptRecord]:
        """Return one rank's record of an attempt, in a list that is empty if there is none."""
        return read_records(self.attempts(f"{shard:05d}.{attempt}.rank{rank}."))

    def read_first_ranks(self) -> list[AttemptRecord]:
        """Return rank 0's record of each attempt, in any order."""
        return list(map(AttemptRecord, self.attempt_files.read_new(set(), only_rank0=True)))

    def rank_records(self, attempt: str) -> list[dict[str, Any]]:
        """Return the records of all ranks for one attempt of an unfinished gang, sorted by rank."""
        return self.attempt_files.read_ranks(attempt)

    def recent_attempts(self, part: str = "") -> list[dict[str, Any]]:
        """Return the attempt records that matter for retries.

        For an unfinished gang, attempts before its last saved progress are represented by only one rank. Only
        the later attempts count for retries, and a large gang writes millions of records in a month. For
        other jobs, all records are returned.
        """
        if self.job.layout != "gang" or self._commits.indices():
            return self.attempts(part)
        return self.attempt_files.read_recent(part, self.launch_number)

    def shard_history(self, shard: int) -> list[AttemptRecord]:
        """Return the ``recent_attempts`` at a shard, in order of their sequence numbers."""
        return read_records(self.recent_attempts(f"{shard:05d}."), self.launch_number)

    def last_failure_class(self, shard: int) -> str:
        """Return the failure class of the last attempt at a shard.

        Returns an empty string if there was no attempt, or if it did not fail.
        """
        records = self.shard_history(shard)
        return records[-1].kind if records and records[-1].has_class else ""

    def num_stopped(self) -> int:
        """Number of attempts that saved their progress and stopped on request."""
        return sum(record.outcome == "stopped" for record in self.read_attempts())

    def log_url(self, shard: int, attempt: str, rank: int = 0) -> str:
        """Return the URL to which an attempt writes its log.

        To read a log that may have been packed into an archive, use ``attempt_files.find_log``.
        """
        return self.at(self.attempt_files.log_path(shard, attempt, rank))

    # Quarantine and cancellation

    def quarantine(self, shard: int, reason: str | AttemptFailure) -> None:
        """Quarantine a shard: no task attempts it again until ``clear_quarantine``."""
        facts = {"reason": reason} if isinstance(reason, str) else reason.to_json("reason")
        storage.publish_once(self._quarantine_url(shard), storage.dump_json({"shard": shard, **facts}))

    def quarantine_if_due(self, shard: int) -> bool:
        """Quarantine a shard if it has no attempts left, and return whether that is the case."""
        if failure := final_failure(self.shard_history(shard), self.job.resources):
            self.quarantine(shard, failure)
        return failure is not None

    def quarantine_reason(self, shard: int) -> str:
        """Return the reason why a shard must be quarantined, or an empty string if it can be retried."""
        failure = final_failure(self.shard_history(shard), self.job.resources)
        return failure.message if failure else ""

    def quarantined(self) -> dict[int, str]:
        """Return the failure message of each quarantined shard, by shard index."""
        return {shard: failure.message for shard, failure in self.final_failures().items()}

    def final_failures(self) -> dict[int, AttemptFailure]:
        """Return the failure of each quarantined shard, by shard index."""
        records = [storage.read_json(self.at(path)) for path in self._layout.paths("quarantine")]
        return {record["shard"]: AttemptFailure.from_json(record, "reason") for record in records}

    def clear_quarantine(self) -> None:
        """Take all shards out of quarantine and reset their failure counts."""
        for record in map(AttemptRecord, self.recent_attempts()):
            if record.has_failed:
                self.write_attempt({**record.stored, "outcome": "forgiven"})
        Remover(self.url, is_state=True).remove_all(self._layout.paths("quarantine"))

    def _quarantine_url(self, shard: int) -> str:
        return self.at(self._layout.path("quarantine", f"{shard:05d}.json"))

    def is_cancelled(self) -> bool:
        """Whether the user has cancelled the job."""
        return storage.exists(self.at("cancelled.json"))

    def mark_stopped_at(self, step: int) -> None:
        """Mark a training job that has reached its ``stop_at_step``, so that it is not started again.

        The mark is the same file that ``cancel`` writes.
        """
        mark = {"cancelled": time.time(), "stopped_at_step": step}
        storage.write_atomic(self.at("cancelled.json"), storage.dump_json(mark))

    def read_stopped_step(self) -> int:
        """Return the step that ``mark_stopped_at`` recorded, or 0 if there is none."""
        with contextlib.suppress(TokenmillError):  # the job is not cancelled, or the file is truncated
            return int(storage.read_json(self.at("cancelled.json")).get("stopped_at_step", 0))
        return 0


def list_planned_rows(folder: JobRecords, source: Source) -> Iterator[list[list[Any]]]:
    """Yield the lists of input files that were planned for the same job outputs as ``source``.

    The plans of the job itself and of related jobs are searched, including withdrawn plans.
    """

    def identify(input_source: Source) -> set[tuple[str, str]]:
        return {(resolve_links(result.folder), result.port) for result in input_source.results}

    results = identify(source)
    for other in map(JobRecords, _list_relatives(folder)):
        plan_urls = (other.at("plan.jsonl"), other.at("withdrawn", "plan.jsonl"))
        for url in filter(storage.exists, plan_urls):
            with contextlib.suppress(InputError, StorageError, VersionError, KeyError):  # `verify` reports it
                matching_inputs = [
                    name for name, other_source in other.sources.items() if identify(other_source) == results
                ]
                yield from (load_header(url)["files"][name] for name in matching_inputs)


def _list_relatives(folder: JobRecords) -> Iterator[str]:
    """Yield a job's folder, then the folders of related jobs, with the closest relatives first.

    These are the jobs of the same name, the job's parents, and finally all jobs of the run. If the run
    repeats another run, the jobs of that run are included.
    """
    yield folder.url
    runs = []
    if is_run(folder.run_url):
        runs.append(folder.run_url)
        original = read_run_file(folder.run_url).get("repeats")
        if original:
            runs.append(original)
    urls = [locate_job_folder(run_url, name) for run_url in runs for name in list_folder_names(run_url)]
    yield from (url for url in urls if split_job_url(url).job == folder.job.name)
    yield from (result.folder for source in folder.sources.values() for result in source.results)
    yield from urls
