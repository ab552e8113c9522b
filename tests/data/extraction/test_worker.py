import signal
import sys
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tokenmill.data.extraction.budget import Budget
from tokenmill.data.extraction.worker import Extraction, Worker
from tokenmill.errors import MissingExtraError, TokenmillError

FAKE = """
import ctypes, os, signal, sys, time

def make(options):
    kept = []
    seen = [0]
    def extract(html):
        seen[0] += 1
        word, _, rest = html.partition(" ")
        if word == "crash":
            os.kill(os.getpid(), signal.SIGSEGV)
        if word == "crash_if_old" and seen[0] > 1:
            os.kill(os.getpid(), signal.SIGSEGV)
        if word == "exit":
            os._exit(3)
        if word == "spin":
            while True:
                pass
        if word == "spin_in_c":
            import re
            re.match("(a+)+b", "a" * 60)
        if word == "memory":
            return str(len(bytes(1 << 30)))
        if word == "hoard":
            kept.append(bytearray(300_000_000))
        if word == "deep":
            def down(): down()
            down()
        if word == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        if word == "killed_once" and not os.path.exists(rest):
            open(rest, "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        if word == "print":
            print("noise on standard output", flush=True)
        if word == "wait":
            time.sleep(30)
        if word == "signals":
            for name in ("SIGINT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGHUP"):
                os.kill(os.getpid(), getattr(signal, name))
        if word == "surrogate":
            return "a\\udc80b"
        return ",".join(sorted(options)) + "|" + html
    return extract

def broken(options):
    raise ImportError("the package nothing is not installed")

def dead(options):
    os._exit(7)
"""
LIMITS = Budget(max_cpu_seconds=0.3, max_memory_bytes=800_000_000)


@pytest.fixture
def fake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Module of extractors that misbehave on request; the child finds it as this process does."""
    (tmp_path / "fake_extractors.py").write_text(FAKE)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    return "fake_extractors"


@pytest.fixture
def worker(fake: str) -> Iterator[Worker]:
    with Worker(f"{fake}.make", frozenset({"tables"}), LIMITS) as worker:
        yield worker


def sound(worker: Worker) -> bool:
    return worker.extract("a sound page").text == "tables|a sound page"


def test_extraction_worker_reuses_one_process_for_many_pages(worker: Worker) -> None:
    texts = [worker.extract(f"page {number} é 漢 \udc80").text for number in range(50)]
    assert texts == [f"tables|page {number} é 漢 ?" for number in range(50)]
    assert worker.num_starts == 1


@pytest.mark.parametrize(
    ("page", "reason", "detail"),
    [
        ("crash", "crashed", "the extractor ended with SIGSEGV"),
        ("exit", "crashed", "the extractor ended with exit code 3"),
        ("spin", "cpu_limit", "the page exceeded the limit on CPU time"),
        ("spin_in_c", "cpu_limit", "the page exceeded the limit on CPU time"),
        ("memory", "error_MemoryError", "MemoryError: "),
        ("deep", "error_RecursionError", "RecursionError: maximum recursion depth exceeded"),
    ],
)
def test_extraction_worker_reports_a_failing_page_and_continues_with_the_next(
    worker: Worker, page: str, reason: str, detail: str
) -> None:
    assert sound(worker)
    result = worker.extract(page)
    assert replace(result, cpu_seconds=0.0) == Extraction(reason=reason, detail=detail)
    assert sound(worker)


def test_extraction_worker_retries_a_crashed_page_in_a_fresh_process(worker: Worker) -> None:
    assert sound(worker)
    assert worker.extract("crash_if_old").text == "tables|crash_if_old"
    assert worker.num_starts == 2


def test_memory_leaked_by_earlier_pages_does_not_fail_a_later_extraction(worker: Worker) -> None:
    results = [worker.extract("hoard") for _ in range(6)]
    assert [result.reason for result in results] == [""] * 6
    assert worker.num_starts > 1


def test_extraction_is_retried_when_its_process_is_killed_externally(worker: Worker, tmp_path: Path) -> None:
    page = f"killed_once {tmp_path / 'mark'}"
    assert worker.extract(page).text == f"tables|{page}"
    assert worker.num_starts == 2


def test_extraction_process_killed_three_times_raises_memory_error(worker: Worker) -> None:
    with pytest.raises(MemoryError, match="killed 3 times"):
        worker.extract("killed")
    assert sound(worker)


@pytest.mark.parametrize("page", ["print", "signals"])
def test_extraction_worker_ignores_stray_output_and_process_group_signals(worker: Worker, page: str) -> None:
    assert worker.extract(page).text == f"tables|{page}"
    assert worker.num_starts == 1


def test_extraction_worker_replaces_lone_surrogates_in_its_output(worker: Worker) -> None:
    assert worker.extract("surrogate").text == "a?b"


def test_page_beyond_the_extraction_budget_starts_no_worker_process(fake: str) -> None:
    with Worker(f"{fake}.make", budget=Budget(max_tags=2)) as worker:
        result = worker.extract("<a><b><i>")
    assert result == Extraction(reason="too_many_tags", detail="9 characters, 3 tags")
    assert worker.num_starts == 0


def test_extraction_time_limit_counts_cpu_time_and_not_wall_time(worker: Worker) -> None:
    assert sound(worker)
    process = worker._child.running.process
    process.send_signal(signal.SIGSTOP)  # as if the machine were so busy that it gets no turn
    timer = threading.Timer(3 * LIMITS.max_cpu_seconds, process.send_signal, [signal.SIGCONT])
    timer.start()
    assert sound(worker)
    timer.join()
    assert worker.num_starts == 1


def test_interrupted_extraction_leaves_no_stale_result_for_the_next_page(worker: Worker) -> None:
    assert sound(worker)

    def interrupt(signum: int, frame: object) -> None:
        raise InterruptedError("overtaken")

    old = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, 0.3)
    try:
        with pytest.raises(InterruptedError, match="overtaken"):
            worker.extract("wait")
    finally:
        signal.signal(signal.SIGALRM, old)
    assert sound(worker)
    assert worker.num_starts == 2


def test_extraction_worker_reports_a_missing_package(fake: str) -> None:
    with (
        Worker(f"{fake}.broken") as worker,
        pytest.raises(MissingExtraError, match="nothing is not installed"),
    ):
        worker.extract("<p>")


def test_extraction_process_that_fails_to_start_raises_with_its_exit_code(fake: str) -> None:
    with Worker(f"{fake}.dead") as worker, pytest.raises(TokenmillError, match="exit code 7"):
        worker.extract("<p>")


def test_garbage_collected_extraction_worker_stops_its_process(fake: str) -> None:
    worker = Worker(f"{fake}.make")
    worker.extract("page")
    process = worker._child.running.process
    del worker
    assert process.returncode == 0


@pytest.mark.parametrize("name", ["trafilatura", "resiliparse", "best"])
def test_each_built_in_extractor_extracts_a_simple_page_in_the_worker(name: str) -> None:
    text = (
        "The old bridge over the river was closed on Monday, after engineers found cracks in its piers. " * 5
    )
    with Worker(name, frozenset({"precision", "tables"})) as worker:
        result = worker.extract(f"<html><body><nav><a href='/'>Home</a></nav><p>{text}</p></body></html>")
    assert result.text.strip() == text.strip()
    assert result.cpu_seconds >= 0
