"""Read the log of a job's attempt for the UI, in increments as it grows.

The page asks for the text after a byte offset, and gets the offset for its next request. Secrets are hidden.
"""

from collections.abc import Sequence
from typing import Any

from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.archives import read_file
from tokenmill.run_folder.files.logs import read_log_end
from tokenmill.run_folder.reporting.units import printable
from tokenmill.storage.confinement import check_url

MAX_LOG_BYTES = 200_000
"""Maximum bytes in one response. If a log has more new text, only its end is sent."""


def find_attempt(run: OpenRun, query: Query) -> tuple[str, AttemptRecord | None]:
    """Return the job and the attempt record that a query names.

    The default job is the last failed one. Without one, it is the last running job, then the last stopped or
    cancelled job, then the last complete job. For a failed job, the default record is that of the rank which
    has made a shard fail. Otherwise it is that of rank 0 in the newest attempt.
    """
    jobs = run.now.jobs
    state_priority = {"failed": 0, "running": 1, "stopped": 2, "cancelled": 2, "complete": 3}
    last_first = reversed(list(jobs))
    by_interest = sorted(
        last_first, key=lambda name: state_priority.get(jobs[name].status.state, len(state_priority))
    )
    job = query.choice("job", by_interest)
    records = run.read_attempts(job)
    for name in ("shard", "attempt", "rank"):
        if wanted := query.text(name):
            records = [record for record in records if str(getattr(record, name)) == wanted]
    failures = _list_last_failures(records) if jobs[job].status.state == "failed" else []
    if failures:
        return job, min(failures, key=lambda record: (record.is_peer_loss, record.shard, record.rank))
    return job, max(records, key=lambda record: (-record.rank, record.started), default=None)


def _list_last_failures(records: Sequence[AttemptRecord]) -> list[AttemptRecord]:
    """Return the failed records of each shard's last attempt. ``records`` has the newest attempts first."""
    last_attempts: dict[int, str] = {}
    for record in records:
        last_attempts.setdefault(record.shard, record.attempt)
    return [
        record for record in records if record.has_failed and record.attempt == last_attempts[record.shard]
    ]


def read_log(run: OpenRun, query: Query) -> dict[str, Any]:
    """Return the ``text`` of a log from the byte ``offset`` on, and the offset of the next request."""
    job, record = find_attempt(run, query)
    offset = query.count("offset")
    if record is None:
        return {"text": "", "offset": offset}
    start, data = _read_end(run.now.folder(job).attempt_files.find_log(record.stored), offset)
    # Hold back the incomplete last line of a running attempt, which may end within a character or a secret.
    if record.outcome == "running":
        data = data[: max(data.rfind(b"\n"), data.rfind(b"\r")) + 1]
    text = data.decode(errors="replace").replace("\r\n", "\n").replace("\r", "\n")
    if start > offset:
        gap = f"[{start - offset:,} bytes are omitted here; `tokenmill logs` prints the whole log]\n"
        text = gap + (text.partition("\n")[2] or text)
    if mask := run.find_mask(job):
        text = mask.log(text)
    # The page can stop polling once an ended attempt's log has nothing new.
    is_over = record.outcome != "running" and offset > 0 and not data
    return {"text": printable(run.redactor.text(text)), "offset": start + len(data), "is_over": is_over}


def _read_end(url: str, offset: int) -> tuple[int, bytes]:
    """Return the start position and the bytes of a log after ``offset``, limited to the log's end."""
    if (archived_log := read_file(url)) is not None:
        start = max(offset, len(archived_log) - MAX_LOG_BYTES)
        return start, archived_log[start:]
    check_url(url)  # read_log_end would show a link out of the served folders as an empty log
    return read_log_end(url, MAX_LOG_BYTES, offset)
