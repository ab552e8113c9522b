"""The class for a child process that answers requests."""

import signal

import pytest

from tokenmill.base.child_process import ChildEndedError, ChildProcess
from tokenmill.base.child_python import python_command

ECHO = """
import os, sys
from tokenmill.base.child_process import Parent
parent = Parent()
for request in parent:
    print("noise", sys.stdin.read(), sys.argv[1:], flush=True)
    if request == b"half":
        os.write(parent.answers.fileno(), (9).to_bytes(8) + b"half")
        os._exit(3)
    parent.answer(request)
"""


def test_child_answers_apart_from_its_output_and_restarts_after_dying_within_an_answer(capfd):
    child = ChildProcess(python_command("-c", ECHO))
    requests = [b"", b"\n\0" * 100_000]
    assert [child.ask(request) for request in requests] == requests
    assert capfd.readouterr() == ("", "noise  []\n" * 2)
    with pytest.raises(ChildEndedError) as caught:
        child.ask(b"half")
    assert caught.value.exit_code == 3
    assert child.ask(b"again") == b"again"
    child.close()


def test_child_that_does_not_exit_in_time_is_killed():
    child = ChildProcess(python_command("-c", "import signal; signal.pause()"), exit_seconds=0.01)
    process = child.start().process
    child.close()
    assert process.returncode == -signal.SIGKILL
