"""A pool of processes that play the ranks of a gang; started once per test session.

A program is a function ``program(world, *arguments)`` of an importable module. The test process is the
rendezvous server, so that no rank has to guess a free port.
"""

import functools
import gc
import multiprocessing
import multiprocessing.connection
import pickle
import traceback
import warnings
from collections.abc import Callable
from typing import Any

import torch

from tokenmill.parallel.collectives import Store, World, barrier
from tokenmill.parallel.mesh import Mesh

SECONDS = 600.0
"""After this a rank counts as hanging. Twenty steps on four ranks take minutes on a busy machine."""
COMPILE_SECONDS = 1500.0
"""For programs that call torch.compile, which takes minutes with an empty cache on a busy machine."""
_IDLE_SECONDS = 3.0


class Ranks:
    """``size`` processes that run programs together."""

    def __init__(self, size: int) -> None:
        self._start(size)

    def _start(self, size: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipes = []
        self._processes = []
        for rank in range(size):
            mine, theirs = context.Pipe()
            process = context.Process(target=_serve, args=(rank, theirs), daemon=True)
            process.start()
            self._pipes.append(mine)
            self._processes.append(process)

    def run(
        self,
        program: Callable[..., Any],
        *arguments: Any,
        mesh: Mesh | None = None,
        seconds: float | None = None,
    ) -> list[Any]:
        """Result of the program on every rank; an exception is returned, not raised.

        A rank that takes longer than ``seconds`` (by default ``SECONDS``) counts as hanging.
        """
        mesh = mesh or Mesh(dp=len(self._pipes))
        seconds = seconds or SECONDS
        store = Store(
            host="127.0.0.1",
            port=0,
            world_size=mesh.world_size,
            is_server=True,
            is_private=True,
            timeout_seconds=seconds,
        )
        return self.each(_connected, program, mesh, store.port, seconds, *arguments, seconds=seconds)

    def each(self, program: Callable[..., Any], *arguments: Any, seconds: float | None = None) -> list[Any]:
        """Result of ``program(rank, *arguments)`` on every rank, without a process group."""
        seconds = seconds or SECONDS
        size = len(self._pipes)
        for pipe in self._pipes:
            _send(pipe, (program, arguments))
        results = []
        for rank, pipe in enumerate(self._pipes):
            if not pipe.poll(seconds):
                self.close()  # else the next program would get this one's late result
                self._start(size)
                raise AssertionError(f"rank {rank} does not answer within {seconds:g} s")
            results.append(pipe.recv())
        return results

    def close(self) -> None:
        """End the processes; those that are busy are killed."""
        for pipe in self._pipes:
            pipe.close()
        for process in self._processes:
            process.join(5)
            process.kill()
            process.join()
            process.close()
        self._pipes, self._processes = [], []


def _send(pipe: "multiprocessing.connection.Connection[Any, Any]", value: object) -> None:
    """Send a copy; ``pipe.send`` would share each tensor's memory, over a new connection each."""
    pipe.send_bytes(pickle.dumps(value))


def _serve(rank: int, pipe: "multiprocessing.connection.Connection[Any, Any]") -> None:
    torch.set_num_threads(1)
    gc.freeze()  # else every full collection walks through all of torch
    gc.set_threshold(50_000)
    warnings.simplefilter("error")
    # torch's compiler causes these itself: when it is imported, and when it inspects a block's input
    warnings.filterwarnings("ignore", "The .grad attribute of a Tensor that is not a leaf", UserWarning)
    warnings.filterwarnings("ignore", "`torch.jit.script_method` is deprecated", DeprecationWarning)
    while True:
        if not pipe.poll(_IDLE_SECONDS):
            gc.collect()  # the threads of a gloo group that is garbage would keep polling
        try:
            program, arguments = pipe.recv()
        except EOFError:
            return
        try:
            _send(pipe, program(rank, *arguments))
        except Exception as error:
            error.add_note(traceback.format_exc())
            _send(pipe, error)


def _connected(
    rank: int, program: Callable[..., Any], mesh: Mesh, port: int, seconds: float, *arguments: Any
) -> Any:
    store = Store(
        host="127.0.0.1", port=port, world_size=mesh.world_size, is_server=False, timeout_seconds=seconds
    )
    device = torch.device("cpu")
    with World(rank=rank, mesh=mesh, device=device, store=store, timeout_seconds=seconds) as world:
        # a rank that fails at once would disconnect while others still connect, which breaks the pool
        barrier(world.everyone)
        return program(world, *arguments)


@functools.cache
def pool(size: int) -> Ranks:
    """The session's pool of a size."""
    return Ranks(size)


def succeeded(results: list[Any]) -> list[Any]:
    """The results, if no rank failed."""
    for rank, result in enumerate(results):
        if isinstance(result, BaseException):
            raise AssertionError(f"rank {rank} failed: {result} {getattr(result, '__notes__', '')}")
    return results
