"""The log of an attempt, in pieces as it grows."""

from typing import Any

from tokenmill import storage
from tokenmill.html.units import printable
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.archives import read_file
from tokenmill.ui.open_run import OpenRun
from tokenmill.ui.query import Query

__all__: list[str] = []

MAX_LOG_BYTES = 200_000
"""Of a log that has more new text, only the end is sent."""


def choose_attempt(run: OpenRun, query: Query) -> tuple[str, dict[str, Any] | None]:
    """As ``find_attempt``, with the record as it is stored."""
    job, record = find_attempt(run, query)
    return job, dict(record.stored) if record else None


def find_attempt(run: OpenRun, query: Query) -> tuple[str, AttemptRecord | None]:
    """Return the job and the record that a query names; by default the newest attempt's rank 0."""
    jobs = run.now.jobs
    order = {"running": 0, "failed": 1, "stopped": 2, "cancelled": 2, "complete": 3}
    last_first = reversed(list(jobs))
    by_interest = sorted(last_first, key=lambda name: order.get(jobs[name].status.state, len(order)))
    job = query.choice("job", by_interest)
    records = run.read_attempts(job)
    for name in ("shard", "attempt", "rank"):
        if wanted := query.text(name):
            records = [each for each in records if str(getattr(each, name)) == wanted]
    return job, max(records, key=lambda each: (-each.rank, each.started), default=None)


def read_log(run: OpenRun, query: Query) -> dict[str, Any]:
    """Return the ``text`` of a log from the byte ``offset`` on, and the offset of the next request."""
    job, record = find_attempt(run, query)
    offset = query.count("offset")
    if record is None:
        return {"text": "", "offset": offset}
    start, data = _read_end(run.now.folder(job).attempt_files.find_log(record.stored), offset)
    if record.outcome == "running":  # its last line may end within a character or a secret
        data = data[: max(data.rfind(b"\n"), data.rfind(b"\r")) + 1]
    text = data.decode(errors="replace").replace("\r\n", "\n").replace("\r", "\n")
    if start > offset:
        gap = f"[{start - offset:,} bytes are left out here; `tokenmill logs` prints all]\n"
        text = gap + (text.partition("\n")[2] or text)
    is_over = record.outcome != "running" and offset > 0 and not data
    return {"text": printable(run.redactor.text(text)), "offset": start + len(data), "is_over": is_over}


def _read_end(url: str, offset: int) -> tuple[int, bytes]:
    if (folded := read_file(url)) is not None:
        start = max(offset, len(folded) - MAX_LOG_BYTES)
        return start, folded[start:]
    if not storage.exists(url):
        return offset, b""
    with storage.open_input(url) as file:
        start = file.seek(max(offset, file.seek(0, 2) - MAX_LOG_BYTES))
        return start, file.read(MAX_LOG_BYTES)
