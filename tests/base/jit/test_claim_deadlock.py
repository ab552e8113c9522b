"""A process that compiles a kernel must not wait for a claim, whose owner may be waiting for that kernel."""

import fcntl
import subprocess
import sys
from types import SimpleNamespace

from tokenmill.base.jit import claims
from tokenmill.base.jit.compiling import ForkingCache

CLAIM = """
import pathlib, sys
from tokenmill.base.jit import claims
print(claims.claim(pathlib.Path(sys.argv[1])), flush=True)
sys.stdin.read()
"""


def test_kernel_claim_of_another_process_is_ignored_while_holding_the_compile_lock(tmp_path, monkeypatch):
    monkeypatch.setattr(claims, "_own", set())
    monkeypatch.setattr(claims, "_locked_kernels", set())
    files = SimpleNamespace(cache_path=str(tmp_path))
    cache = ForkingCache(SimpleNamespace(__module__="mine", __qualname__="kernel", _cache=files))
    path = tmp_path / "kernel"
    command = [sys.executable, "-c", CLAIM, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as claimant:
        assert claimant.stdout.readline() == "True\n"
        cache._lock(fcntl.LOCK_EX, ())
        waits_while_compiling = claims.is_claimed(path)
        cache._lock(fcntl.LOCK_UN, ())
        assert not waits_while_compiling
        assert claims.is_claimed(path)
