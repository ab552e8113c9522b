"""Runs a pipeline schedule over the chunks of a rank: one loop for all schedules and any number of ranks.

    for every step of the rank's plan
        wait for its input ◄── receives are posted once their sends cannot depend on this rank
        forward or backward pass of one microbatch through one chunk
        send its output    ──► asynchronous; the tensor is kept until the send completes

``schedule`` defines steps, chunks and stages. To post a receive is to start it without waiting. A channel is
the messages of one kind from one rank to another, and a lane is a set of channels that share a communicator.

Sends never block, because two ranks blocked in a send would deadlock. A pipeline of one rank passes its
messages in memory and computes in the same order.

On a GPU a send or receive is a kernel that spins until its partner runs, and any pass may wait for all
kernels of the device: CUDA does when it loads a kernel, Triton when it tunes one. ``receives_before`` times
the receives so that neither ever waits in a circle.
"""

import bisect
import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge

from tokenmill.errors import GangError, TrainingError
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.parallel.collectives import Group, PendingCollective, World, start_receive, start_send
from tokenmill.parallel.parts import Chunk, Shape
from tokenmill.parallel.schedule import (
    BACKWARD,
    FORWARD,
    LANES,
    PipelineSchedule,
    StageMessage,
    Step,
    simulate,
    stage_chunks,
    stages_of,
)

__all__ = ["Boundary", "ForwardPass", "LaneGroups", "Pipeline", "chunks_of_rank", "lane_groups"]

ForwardPass = Callable[[Tensor | None, int], Tensor]
"""(activations of the stage before, None in the first; microbatch) -> activations; in the last, the loss."""

LaneGroups = Mapping[tuple[str, int], Group]
"""``StageMessage.lane`` -> the group that carries it."""


@dataclass(frozen=True, kw_only=True)
class Boundary:
    """Local shape and dtype of the activations and gradients between stages, equal for all microbatches."""

    shape: Shape
    dtype: torch.dtype


def chunks_of_rank(
    num_layers: int, group: Group, *, num_chunks: int = 1, embedding_cost: float = 0.0, head_cost: float = 0.0
) -> list[Chunk]:
    """This pipeline rank's ``num_chunks`` chunks of layers; see ``split_layers`` for costs and errors."""
    chunks = stage_chunks(num_layers, group.size * num_chunks, embedding_cost, head_cost)
    return [chunks[stage] for stage in stages_of(group.rank, group.size, num_chunks)]


def lane_groups(world: World, num_chunks: int | None = None) -> LaneGroups:
    """One communicator per lane, as NCCL needs. All ranks must call it.

    NCCL runs the operations of a communicator in order, so a receive posted ahead would block a send that
    other ranks wait for. Gloo needs no such groups, because its messages have tags.

    Args:
        world: all ranks.
        num_chunks: chunks per rank; with one, no message goes from one end of the pipeline to the other.
    """
    pipelines = world.mesh.groups(("pp",))
    used = {message.lane for message in _channels(world.mesh.pp, is_ring=num_chunks != 1)}
    return {lane: world.pick(pipelines, is_new=True) for lane in LANES if lane in used}


def _channels(size: int, *, is_ring: bool = True) -> Iterator[StageMessage]:
    """A message of every channel between the ranks of a pipeline, in a fixed order."""
    for kind, direction in ((FORWARD, 1), (BACKWARD, -1)):
        for sender in range(size if size > 1 else 0):
            if is_ring or 0 <= sender + direction < size:
                yield StageMessage(kind, 0, 0, sender, (sender + direction) % size)


@functools.lru_cache(maxsize=16)
def receives_before(schedule: PipelineSchedule, rank: int) -> tuple[tuple[StageMessage, ...], ...]:
    """Return, for every step of a rank, the messages whose receives the rank posts before that step.

    In a simulation of the schedule, these are the messages sent since the rank began its last step. Every
    send or receive that is pending when a step begins is then matched as soon as its partner has run the
    steps that end before that time, so a step may wait for all of them.
    """
    ends = simulate(schedule, backward_ratio=1).ends
    starts = [end - 1 for end in ends[rank]]
    posted: list[list[StageMessage]] = [[] for _ in starts]
    for sender, plan in enumerate(schedule.plans):
        for step, end in zip(plan, ends[sender], strict=True):
            message = schedule.outgoing(sender, step)
            if message is not None and message.receiver == rank != sender:
                posted[bisect.bisect_left(starts, end)].append(message)
    return tuple(map(tuple, posted))


class Pipeline:
    """One rank of a pipeline.

    Args:
        group: ranks of the pipeline.
        boundary: shape and dtype of the tensors between stages.
        groups: the group of each lane; by default ``group`` carries all, which does not work with NCCL.

    Raises:
        GangError: a neighbour does not answer.
    """

    def __init__(
        self, group: Group, boundary: Boundary, *, groups: LaneGroups = MappingProxyType({})
    ) -> None:
        assert groups or group.size == 1 or group.device.type == "cpu"
        self.group, self.boundary, self._groups = group, boundary, groups
        self._connect()

    def run(
        self,
        schedule: PipelineSchedule,
        passes: Sequence[ForwardPass],
        *,
        before_last_backward: Callable[[int], None] = lambda chunk: None,
    ) -> Tensor | None:
        """Run this rank's steps of a schedule, accumulating gradients in the parameters.

        Args:
            schedule: a valid one; without backward passes nothing is kept for gradients.
            passes: the forward pass of every chunk of the rank.
            before_last_backward: called with a chunk before the backward pass that completes its gradients.

        Returns:
            The sum of the losses of all microbatches in the rank with the last stage, None in the others.

        Raises:
            GangError: a neighbour is lost.
            TrainingError: a forward pass returns the wrong shape or dtype.
        """
        assert schedule.num_ranks == self.group.size
        assert schedule.num_chunks == len(passes)
        run = _Run(self, schedule, passes, before_last_backward)
        rank = self.group.rank
        for step, receives in zip(schedule.plans[rank], receives_before(schedule, rank), strict=True):
            with _error_context(run.location(step)):
                run.do(step, receives)
        return run.finish()

    def send(self, tensor: Tensor, message: StageMessage, tag: int) -> PendingCollective:
        """Start to send a message."""
        return start_send(tensor, self._lane_group(message), to=message.receiver, tag=tag)

    def post(self, message: StageMessage, tag: int) -> tuple[Tensor, PendingCollective]:
        """Start to receive a message."""
        boundary = self.boundary
        buffer = torch.empty(boundary.shape, dtype=boundary.dtype, device=self.group.device)
        return buffer, start_receive(buffer, self._lane_group(message), source=message.sender, tag=tag)

    def _lane_group(self, message: StageMessage) -> Group:
        return self._groups[message.lane] if self._groups else self.group

    def _connect(self) -> None:
        """Send one value over every channel in a fixed order: NCCL blocks to connect on first use."""
        probe = torch.zeros(1, device=self.group.device)
        for message in _channels(self.group.size):
            if self._groups and message.lane not in self._groups:
                continue
            if self.group.rank == message.sender:
                start_send(probe, self._lane_group(message), to=message.receiver).wait()
            elif self.group.rank == message.receiver:
                start_receive(probe, self._lane_group(message), source=message.sender).wait()


class _Run:
    """The state of one rank during one optimizer step: saved activations, and messages in flight."""

    def __init__(
        self,
        pipeline: Pipeline,
        schedule: PipelineSchedule,
        passes: Sequence[ForwardPass],
        before_last_backward: Callable[[int], None],
    ) -> None:
        self._pipeline, self._schedule, self._passes = pipeline, schedule, passes
        self._before_last_backward = before_last_backward
        self._rank = pipeline.group.rank
        self._is_training = any(step.kind == BACKWARD for step in schedule.plans[self._rank])
        self._inputs: dict[Step, Tensor] = {}
        self._results: dict[Step, Tensor | GradientEdge] = {}
        self._loss: Tensor | None = None
        self._local_messages: dict[StageMessage, Tensor] = {}
        self._sent: dict[StageMessage, tuple[Tensor, PendingCollective]] = {}
        self._posted: dict[StageMessage, tuple[Tensor, PendingCollective]] = {}

    def do(self, step: Step, receives: Sequence[StageMessage]) -> None:
        """Post the receives that are due, wait for the step's input, run the pass, and send its result."""
        for message in receives:
            self._posted[message] = self._pipeline.post(message, self._schedule.tag(message))
        if self._pipeline.group.size > 1 and not is_on("overlap"):
            self._finish_transfers()
        incoming = self._schedule.incoming(self._rank, step)
        received = None if incoming is None else self._receive(incoming)
        result = self._forward(step, received) if step.kind == FORWARD else self._backward(step, received)
        outgoing = self._schedule.outgoing(self._rank, step)
        if outgoing is not None:
            self._send(outgoing, result)
        self._release_sent()

    def finish(self) -> Tensor | None:
        """Wait for all sends and return the loss."""
        for message, (_, pending) in self._sent.items():
            rest = f"sending to stage {message.stage}, microbatch {message.microbatch}"
            with _error_context(f"{self._rank_location()}, {rest}"):
                pending.wait()
        assert not self._posted
        assert not self._local_messages
        return self._loss

    def _forward(self, step: Step, received: Tensor | None) -> Tensor:
        """Run a forward pass and keep what its backward pass needs. Return the activations, or the loss."""
        if received is not None and self._is_training:
            self._inputs[step] = received.requires_grad_()
        with torch.set_grad_enabled(self._is_training):
            output = self._passes[step.chunk](received, step.microbatch)
        is_last = self._schedule.outgoing(self._rank, step) is None
        self._check(output, is_last)
        if is_last:
            loss = output.detach()
            self._loss = loss if self._loss is None else self._loss + loss
        if self._is_training and output.requires_grad:
            # Keep only the graph, so that the activations are freed once they are sent.
            self._results[step] = output if is_last else get_gradient_edge(output)
        return output.detach()

    def _backward(self, step: Step, gradient: Tensor | None) -> Tensor | None:
        """Run a backward pass, and return the gradient for the previous stage; None in the first stage."""
        forward = step._replace(kind=FORWARD)
        self._finish_send(self._schedule.outgoing(self._rank, forward))
        if step.microbatch == self._schedule.num_microbatches - 1:
            self._before_last_backward(step.chunk)
        result = self._results.pop(forward, None)
        if result is not None:  # None: no trainable parameter in this chunk or before it
            torch.autograd.backward(result, gradient)
        received = self._inputs.pop(forward, None)
        if received is None:
            return None
        if received.grad is None:
            raise TrainingError("the output of a chunk of layers does not depend on its input")
        return received.grad

    def _receive(self, message: StageMessage) -> Tensor:
        if message in self._local_messages:
            return self._local_messages.pop(message)
        buffer, pending = self._posted.pop(message)
        pending.wait()
        return buffer

    def _send(self, message: StageMessage, tensor: Tensor | None) -> None:
        assert tensor is not None
        if message.receiver == self._rank:
            self._local_messages[message] = tensor
            return
        tensor = tensor.contiguous()
        self._sent[message] = tensor, self._pipeline.send(tensor, message, self._schedule.tag(message))

    def _finish_send(self, message: StageMessage | None) -> None:
        """Release activations whose gradient is back, which proves that they arrived."""
        if message in self._sent:
            self._sent.pop(message)[1].wait()

    def _finish_transfers(self) -> None:
        """Wait for all sends and receives, which ``receives_before`` makes safe at the start of a step."""
        for message in list(self._posted):
            self._local_messages[message] = self._receive(message)
        for message in list(self._sent):
            self._finish_send(message)

    def _release_sent(self) -> None:
        """Free the tensors whose sends have completed."""
        for message in [key for key, (_, pending) in self._sent.items() if pending.is_done]:
            self._sent.pop(message)[1].wait()

    def _check(self, output: Tensor, is_last: bool) -> None:
        boundary = self._pipeline.boundary
        shape, dtype = ((), output.dtype) if is_last else (boundary.shape, boundary.dtype)
        if output.shape != shape or output.dtype != dtype:
            raise TrainingError(
                "a chunk of layers returns the wrong shape or dtype",
                expected=f"{'loss' if is_last else 'activations'} {tuple(shape)} of {dtype}",
                got=f"{tuple(output.shape)} of {output.dtype}",
            )

    def location(self, step: Step) -> str:
        """Rank, stage and microbatch of a step, for error messages."""
        stage = self._schedule.stage(self._rank, step.chunk)
        kind = "forward" if step.kind == FORWARD else "backward"
        return f"{self._rank_location()}, stage {stage}, {kind} pass of microbatch {step.microbatch}"

    def _rank_location(self) -> str:
        group = self._pipeline.group
        return f"rank {group.ranks[group.rank]}, place {group.rank} of {group.size} in the pipeline"


@contextlib.contextmanager
def _error_context(where: str) -> Iterator[None]:
    """Add the location to every error."""
    try:
        yield
    except (GangError, TrainingError) as error:
        location = f"{where}; {error.where}" if error.where else where
        raise type(error)(
            error.what, where=location, expected=error.expected, got=error.got, fix=error.fix
        ) from error
    except Exception as error:
        error.add_note(where)
        raise
