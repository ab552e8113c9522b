"""A child process that generates and scores the problems of one reasoning-gym data set.

``ReasoningGymAdapter`` uses a separate process for two reasons. Some generators depend on the iteration order
of a set or on the global random state, which only a new process can make reproducible. And some verifiers
evaluate the answer, and only a process can be killed while it computes ``9**9**9**9``.

Requests and replies are JSON.
"""

import functools
import json
import random
import signal
import sys
import threading
from collections.abc import Mapping
from typing import Any

import numpy as np

from tokenmill.base.child_process import ChildEndedError, ChildProcess, Parent
from tokenmill.base.child_python import same_path_command
from tokenmill.base.extras import optional
from tokenmill.errors import TrainingError

EXTRA = "reasoning-gym"
MAX_SCORING_SECONDS = 5
MAX_GENERATING_SECONDS = 300
_NUM_CACHED_ENTRIES = 256


def import_library(module: str) -> Any:
    """Import a submodule of reasoning-gym, or raise MissingExtraError if it is not installed."""
    return optional(f"reasoning_gym.{module}", "a reasoning-gym environment", EXTRA)


class DatasetProcess:
    """The parent's handle on the child process of one data set.

    The child is started by the first request, and again after it has died. Any thread may call ``ask``.

    Args:
        arguments: keyword arguments for reasoning-gym's ``create_dataset``.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        self._arguments = arguments
        self._lock = threading.Lock()
        # A fixed hash seed makes the iteration order of sets reproducible.
        command = ["env", "PYTHONHASHSEED=0", *same_path_command(__name__, json.dumps(arguments))]
        self._child = ChildProcess(command, new_session=True)

    def ask(self, request: Mapping[str, Any]) -> dict[str, Any]:
        """Send a request to the child process and return its reply.

        A request with only ``number`` returns that task's ``question`` and ``answer``. A request that also
        has an ``answer`` returns its ``score``. If scoring fails or times out, the score is 0 and the reply
        has an ``error``.

        Raises:
            TrainingError: the child died for another reason than a scoring timeout.
        """
        with self._lock:
            try:
                return dict(json.loads(self._child.ask(json.dumps(request).encode())))
            except ChildEndedError as error:
                code = error.exit_code
        # The child died without a reply. SIGALRM is the time limit of scoring, and SIGPROF that of
        # generation.
        if code == -signal.SIGALRM:
            return {"score": 0.0, "error": f"no score within {MAX_SCORING_SECONDS} s"}
        cause = f"exit code {code}; the job's log has its traceback"
        fix = "change the data set's options or its seed"
        if code == -signal.SIGPROF:
            cause = f"no problem was generated within {MAX_GENERATING_SECONDS} CPU seconds"
        elif code < 0:
            cause = f"signal {-code}"
            fix = "if it ran out of memory, raise jobs.JOB.resources.memory_bytes and run it again"
        raise TrainingError(
            f"the data set {self._arguments['name']} has failed on task {request['number']}",
            got=cause,
            fix=fix,
        )

    def close(self) -> None:
        """Kill the child process, if one is running."""
        self._child.close()


def _build_reply(dataset: Any, entry: Mapping[str, Any], request: Mapping[str, Any]) -> dict[str, Any]:
    """Return the score of the request's ``answer``, or else the task's question and answer."""
    if "answer" not in request:
        return {"question": entry["question"], "answer": entry["answer"]}
    signal.alarm(MAX_SCORING_SECONDS)  # SIGALRM has no handler, so it kills the process
    try:
        return {"score": float(dataset.score_answer(request["answer"], entry))}
    except (Exception, SystemExit) as error:  # some verifiers raise for an answer in another format
        return {"score": 0.0, "error": f"{error!r:.200}"}
    finally:
        signal.alarm(0)


def _serve(arguments: Mapping[str, Any]) -> None:
    """Answer the parent's requests until they end. This is the child's main function."""
    parent = Parent()
    random.seed(0)
    dataset = import_library("factory").create_dataset(**arguments)

    @functools.lru_cache(_NUM_CACHED_ENTRIES)
    def generate(number: int) -> Any:
        # Seed each problem separately, so that it does not depend on the order of the requests.
        random.seed(f"{arguments['seed']}/{number}")
        np.random.seed(random.getrandbits(32))
        # SIGPROF instead of SIGALRM lets the parent tell this timeout from a scoring timeout.
        signal.setitimer(signal.ITIMER_PROF, MAX_GENERATING_SECONDS)
        entry = dataset[number]
        signal.setitimer(signal.ITIMER_PROF, 0)
        return entry

    for request in map(json.loads, parent):
        reply = _build_reply(dataset, generate(request["number"]), request)
        parent.answer(json.dumps(reply, default=str).encode())


if __name__ == "__main__":
    _serve(json.loads(sys.argv[1]))
