"""Find the newest intact checkpoint for a training run to resume from.

``Checkpointer`` calls this module on all ranks, and each rank verifies a part of the files. A checkpoint that
cannot be read is not treated as damaged, since the storage may only be unavailable for a while. Nothing is
deleted. The outcomes are:

    intact                                ──► loaded
    wrong checksum, confirmed             ──► skipped with an alert, and kept as skipped-<step>-<token>/
    unreadable, or a file is missing      ──► StorageError; a later attempt may be able to read it
    unreadable on one node alone          ──► NodeError on that node
    there are checkpoints, and none loads ──► FormatError; only the user can allow a restart from scratch
"""

import contextlib
import errno
import logging
import os
import secrets
import shlex
import shutil
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Literal, NoReturn

from tokenmill import storage
from tokenmill.errors import FormatError, GangError, NodeError, StorageError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.parallel.collectives import Group, gather_objects
from tokenmill.run_folder.files.checkpoint_index import (
    INDEX_NAME,
    known_steps,
    list_steps,
    record_newest,
    step_folder,
    storage_errors,
)
from tokenmill.run_folder.files.checkpoint_requests import allowed_skips, remove_requests
from tokenmill.run_folder.jobs.job import Task
from tokenmill.storage import lookup

RETRY_SECONDS = (0.0, 0.5, 2.0)
"""Pauses before each retry of a failed read. Longer outages are left to the job's next attempt."""


@dataclass(frozen=True, kw_only=True)
class _Fault:
    """A rank's failure to read a checkpoint."""

    kind: Literal["damaged", "unreadable", "node"]
    """``node`` means that the checkpoint is unreadable on one node, but readable on another."""
    rank: int
    host: str
    url: str
    text: str
    error_number: int = errno.EIO


class Recovery:
    """Finds and verifies checkpoints on all ranks together, so that all ranks return or all raise.

    Args:
        url: folder of the run's checkpoints.
        everyone: the group of all ranks.
        log: logger of the task.
        task: used for the node's name, alerts and the operator's requests. None outside of a job.
    """

    def __init__(self, url: str, everyone: Group, log: logging.Logger, task: Task | None) -> None:
        self._url = url
        self._everyone = everyone
        self._log = log
        self._task = task
        self._skipped_steps: list[int] = []  # steps of the faulty checkpoints that the last search skipped
        self._allowed_skips: dict[int, str] = {}  # the user's requests to skip a checkpoint, by its step

    def steps(self) -> list[int]:
        """Return the steps that have a checkpoint, readable or not, oldest first."""
        listings: list[tuple[list[int], dict[int, str]]] = []

        def list_folder(rank: int) -> None:
            if rank == 0:
                skips = allowed_skips(self._task.job_url) if self._task else {}
                listings.append((known_steps(self._url), skips))

        if fault := self._read_on_all_ranks(self._url, list_folder):
            self._raise(fault)
        # All ranks use the last listing that rank 0 has made.
        listings_of_rank_0 = gather_objects(listings, self._everyone)[0]
        steps, self._allowed_skips = listings_of_rank_0[-1]
        return list(steps)

    def newest(self, steps: Sequence[int], *, is_needed: bool) -> Checkpoint | None:
        """Return the newest intact checkpoint among these steps, or None.

        Args:
            steps: the steps to consider, oldest first.
            is_needed: whether the run would restart from scratch without a checkpoint. In that case None is
                returned only if there are no steps, or the user has allowed skipping all of them.

        Raises:
            StorageError: a checkpoint cannot be read, and the user has not allowed skipping it.
            NodeError: only this node cannot read it.
            FormatError: all checkpoints are damaged, and one is needed.
        """
        faults: dict[int, _Fault] = {}
        self._skipped_steps = []
        for step in reversed(steps):
            opened, fault = self._verify(step_folder(self._url, step), tensor_files.open_folder)
            if fault is None:
                self._record_skipped(faults)
                return opened
            if fault.kind == "node" or (fault.kind == "unreadable" and step not in self._allowed_skips):
                self._raise(fault, f"; if it is permanently lost, first run {self._skip_command(step)}")
            faults[step] = fault
        may_skip_all = faults.keys() <= self._allowed_skips.keys()
        if is_needed and not may_skip_all:
            raise FormatError(
                "the job has checkpoints, but none of them is intact",
                where=self._url,
                expected=f"an intact checkpoint among steps {', '.join(map(str, steps))}",
                got=faults[steps[-1]].text,
                fix=f"restore a copy; or, to keep them and start from scratch, run {self._skip_command(0)}",
            )
        self._record_skipped(faults)
        return None

    def settle(self, step: int) -> None:
        """Move skipped checkpoints out of the way of later saves, and record ``step`` as the newest.

        Only rank 0 acts, and only if a checkpoint was skipped or the user has allowed skipping one.
        """
        if self._everyone.rank or not (self._skipped_steps or self._allowed_skips):
            return
        with storage_errors(self._url, "set aside"):
            record_newest(self._url, step)
            for skipped_step in self._skipped_steps:
                if aside_url := set_aside(self._url, skipped_step):
                    self._log.info("step %d: its files are kept in %s", skipped_step, aside_url)
            if self._task:
                remove_requests(self._task.job_url, self._allowed_skips.values())

    def verify_foreign(self, opened: Checkpoint) -> None:
        """Verify a checkpoint of another run. Raises the same errors as ``newest``."""
        _, fault = self._verify(opened.url.rpartition("/")[0], lambda _: opened)
        if fault and fault.kind != "damaged":
            self._raise(fault)
        if fault:
            raise FormatError(
                "the run cannot start from a damaged checkpoint",
                where=opened.url,
                got=fault.text,
                fix="use another checkpoint, or choose another --run-dir to start from scratch",
            )

    def load(self, opened: Checkpoint, load: Callable[[], None]) -> None:
        """Call ``load`` for a verified checkpoint, with retries, and raise on all ranks if any rank fails.

        Loading can still fail, because a rank loads other files than the ones that it verified.
        """
        folder = opened.url.rpartition("/")[0]
        own_fault = self._try_read(folder, load, RETRY_SECONDS, errors=(StorageError,))
        if fault := self._combine_faults(folder, own_fault, lambda failed: storage.sha256_of(failed.url)):
            self._raise(fault)

    def _verify(
        self, folder: str, opener: Callable[[str], Checkpoint]
    ) -> tuple[Checkpoint | None, _Fault | None]:
        """Open a checkpoint and verify its checksums, with each rank checking a part of the files."""
        opened: list[Checkpoint] = []

        def verify(rank: int) -> None:
            opened.append(opener(folder))
            opened[-1].verify(part=rank, num_parts=self._everyone.size)

        fault = self._read_on_all_ranks(folder, verify)
        return (None if fault else opened[-1]), fault

    def _read_on_all_ranks(self, folder: str, read: Callable[[int], None]) -> _Fault | None:
        """Call ``read(rank)`` on every rank, and return the fault that all ranks agree on, or None."""
        own_fault = self._try_read(folder, lambda: read(self._everyone.rank), RETRY_SECONDS)
        return self._combine_faults(folder, own_fault, lambda failed: read(failed.rank))

    def _combine_faults(
        self, folder: str, own_fault: _Fault | None, repeat: Callable[[_Fault], object]
    ) -> _Fault | None:
        """Combine the faults of all ranks into one, or return None if no rank has a fault.

        A single reader may be wrong, so a witness rank repeats the read that failed, on another node if
        possible. If the witness fails in the same way, the fault is confirmed.

        Args:
            folder: the folder that was read.
            own_fault: this rank's fault, or None if its read has succeeded.
            repeat: repeats the read that caused a fault.
        """
        hosts, fault_by_rank = zip(*gather_objects((self._host, own_fault), self._everyone), strict=True)
        faults: list[_Fault] = [fault for fault in fault_by_rank if fault]
        if not faults:
            return None
        suspect = min(faults, key=lambda fault: fault.kind != "damaged")  # damage takes precedence
        failed_hosts = {fault.host for fault in faults}
        # Prefer a witness on another node, and among those on a node that has had no fault.
        witness = min(
            range(len(hosts)), key=lambda rank: (hosts[rank] == suspect.host, hosts[rank] in failed_hosts)
        )

        def repeat_on(rank: int) -> _Fault | None:
            """Let one rank repeat the failed read, and return its fault on all ranks."""
            local = (
                self._try_read(folder, lambda: repeat(suspect), (0.0,))
                if rank == self._everyone.rank
                else None
            )
            result: _Fault | None = gather_objects(local, self._everyone)[rank]
            return result

        witness_fault = repeat_on(witness)
        if witness_fault is not None and witness_fault.kind == suspect.kind:
            return suspect
        fails_on_one_node = (
            witness_fault is None and len(failed_hosts) == 1 and hosts[witness] != suspect.host
        )
        # The storage may have come back in between, so the node is blamed only if it still fails.
        if fails_on_one_node and repeat_on(suspect.rank):
            return replace(suspect, kind="node")
        return replace(suspect, kind="unreadable")

    def _try_read(
        self,
        folder: str,
        read: Callable[[], object],
        pauses: Sequence[float],
        errors: tuple[type[StorageError | FormatError], ...] = (StorageError, FormatError),
    ) -> _Fault | None:
        """Call ``read``, retrying a storage error after each of ``pauses``, and return the fault or None."""
        try:
            with storage_errors(folder, "read"):
                read()
        except errors as error:
            if isinstance(error, StorageError) and pauses:
                time.sleep(pauses[0])
                # NFS caches that a file is missing, and a refresh clears that for the whole folder. The
                # refresh fails if the folder is not local. Any real error is reported by the retry.
                with contextlib.suppress(StorageError, OSError):
                    lookup.refresh(str(storage.local_path(folder) / INDEX_NAME))
                return self._try_read(folder, read, pauses[1:], errors)
            return _Fault(
                kind="damaged" if isinstance(error, FormatError) else "unreadable",
                rank=self._everyone.rank,
                host=self._host,
                url=error.where,
                text=": ".join(filter(None, (error.what, error.where, error.got))),
                error_number=getattr(error.__cause__, "errno", None) or errno.EIO,
            )
        return None

    @property
    def _host(self) -> str:
        return self._task.host if self._task else ""

    def _raise(self, fault: _Fault, alternative: str = "") -> NoReturn:
        """Raise the error for a fault. Every rank calls this, and gets an equal OSError as the cause."""
        cause = OSError(fault.error_number, os.strerror(fault.error_number), fault.url)
        where = f"rank {fault.rank} on {fault.host}" if fault.host else f"rank {fault.rank}"
        if fault.kind == "node":
            error_class = NodeError if self._host == fault.host else GangError
            raise error_class(
                "one node cannot read a checkpoint that the other nodes can read",
                where=where,
                names_rank=True,
                got=fault.text,
                fix=f"check the mount of the run's file system on {fault.host}",
            ) from cause
        raise StorageError(
            "a checkpoint cannot be read; no checkpoint was changed",
            where=where,
            names_rank=True,
            got=fault.text,
            fix=f"make it readable, then run tokenmill resume {self._run_folder()}{alternative}",
        ) from cause

    def _run_folder(self) -> str:
        run_url = self._task.run_url if self._task else ""
        return shlex.quote(run_url or "RUN")

    def _skip_command(self, step: int) -> str:
        job = self._task.job.name if self._task else "JOB"
        return f"tokenmill checkpoint {self._run_folder()} {job} --skip-from {step}"

    def _record_skipped(self, faults: dict[int, _Fault]) -> None:
        """Remember the steps of the checkpoints that were skipped, and report each of them on rank 0."""
        self._skipped_steps = list(faults)
        if self._everyone.rank != 0:
            return
        for step, fault in faults.items():
            text = f"step {step}: checkpoint skipped: {fault.text}"
            if self._task:
                self._task.alert("checkpoint_skipped", text, key=text, step=step)
            else:
                self._log.warning("%s", text)


def set_aside(root_url: str, step: int) -> str:
    """Rename a step's checkpoint folder so that it is neither loaded nor pruned, and return its new URL.

    Returns "" if the step has no folder.
    """
    source = step_folder(root_url, step)
    target = storage.join(root_url, f"skipped-{step:06d}-{secrets.token_hex(4)}")
    if step not in list_steps(root_url, complete=False):
        return ""
    if storage.is_local(source):
        storage.local_path(source).rename(storage.local_path(target))
        return target
    # Object stores cannot rename. The index goes first, so that an interrupted move leaves no checkpoint.
    for name in sorted(storage.list_names(source), key=lambda name: name != INDEX_NAME):
        url = storage.join(source, name)
        with (
            storage.open_input(url, span=(0, None)) as old,
            storage.create(storage.join(target, name)) as new,
        ):
            shutil.copyfileobj(old, new)
        storage.remove(url)
    return target
