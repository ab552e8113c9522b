"""The user's script of tools.bench.map: two functions, and each way to map them.

    python tools/bench/map/calls.py WAY NUM_ITEMS FOLDER OPTIONS_AS_JSON

It leaves the results in FOLDER/results.pickle, and judges nothing. Each way imports its own library, so that
none pays for the imports of another.
"""

import json
import os
import pickle
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

HOLD_SECONDS = 600


def square(item: int) -> tuple[int, str]:
    """Return a small result that no other item has."""
    return item * item, f"item {item}"


def watched_square(item: int, *, folder: str, failing: Sequence[int], pause_seconds: float) -> Any:
    """Record the call, and return ``square``.

    Files in ``folder`` steer the function, so that it stays the same from one map to the next. While there is
    ``slow`` it pauses, and while there is ``broken`` some items fail. The call that takes ``hold`` away stays
    in the function, where a fault is sure to hit it.
    """
    line = f"{item} {os.getpid()} {os.getppid()} {os.environ['SLURM_JOB_ID']}\n"
    with open(f"{folder}/calls", "ab", buffering=0) as calls:
        calls.write(line.encode())
    if item in failing and os.path.exists(f"{folder}/broken"):
        raise ValueError(f"no square of {item}.")
    if os.path.exists(f"{folder}/slow"):
        try:
            os.unlink(f"{folder}/hold")
        except FileNotFoundError:
            time.sleep(pause_seconds)
        else:
            Path(folder, "held").write_text(line)
            time.sleep(HOLD_SECONDS)
    return square(item)


def map_by_tokenmill(items: list[int], folder: Path, watch: Any = None, **options: Any) -> list[Any]:
    """Map with the default batches; a failed item is replaced by its traceback."""
    import tokenmill
    from tokenmill.errors import MapError

    function = partial(watched_square, **watch) if watch else square
    try:
        return tokenmill.map(function, items, folder / "run", **options)
    except MapError as error:
        print(error)
        results = list(error.results)
        for failure in error.failures:
            results[failure.index] = failure.traceback
        return results


def map_by_pool(items: list[int], folder: Path, workers: int, chunksize: int) -> list[Any]:
    """Map on this machine, with nothing stored."""
    from concurrent.futures import ProcessPoolExecutor

    with ProcessPoolExecutor(workers) as pool:
        return list(pool.map(square, items, chunksize=chunksize))


def map_by_submitit(items: list[int], folder: Path, chunksize: int) -> list[Any]:
    """Map with one task for each chunk, and without ``srun``, which is the faster way."""
    from submitit import SlurmExecutor

    executor = SlurmExecutor(folder=folder / "run")
    executor.update_parameters(time=10, use_srun=False)
    chunks = [items[start : start + chunksize] for start in range(0, len(items), chunksize)]
    jobs = executor.map_array(lambda chunk: [square(item) for item in chunk], chunks)
    return [result for job in jobs for result in job.result()]


def main(way: str, num_items: str, folder: str, options: str) -> None:
    """Map in one way, and store the results."""
    ways: dict[str, Any] = {"tokenmill": map_by_tokenmill, "pool": map_by_pool, "submitit": map_by_submitit}
    results = ways[way](list(range(int(num_items))), Path(folder), **json.loads(options))
    Path(folder, "results.pickle").write_bytes(pickle.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
