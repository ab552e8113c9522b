"""Runs a pipeline schedule on one rank: one loop for all schedules and any number of ranks.

    for every step of the rank's plan
        post the receives that are due, which starts them without waiting
        wait for the step's input
        run the forward or backward pass of one microbatch through one chunk
        start to send the output, and keep the tensor until the send completes

``schedule`` defines steps, chunks, stages, channels and lanes. ``Pipeline.run`` has the loop, and
``_Interpreter.run_step`` its body.

Two rules prevent deadlocks. Sends never block, since two ranks may send to each other at once. And a receive
is not posted too early, as ``receives_before`` explains. A pipeline of one rank passes its messages in
memory, and computes in the same order.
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

ForwardPass = Callable[[Tensor | None, int], Tensor]
"""The forward pass of a chunk. It takes the previous stage's activations (None in the first stage) and the
microbatch's index, and returns its own activations (the loss in the last stage)."""

LaneGroups = Mapping[tuple[str, int], Group]
"""The process group of each lane, by ``StageMessage.lane``.

A *lane* is a set of connections between pipeline ranks that can share one NCCL communicator.
"""


@dataclass(frozen=True, kw_only=True)
class Boundary:
    """Local shape and dtype of the activations and gradients between stages, equal for all microbatches."""

    shape: Shape
    dtype: torch.dtype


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
        self.group = group
        self.boundary = boundary
        self._lane_groups = groups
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
        interpreter = _Interpreter(self, schedule, passes, before_last_backward)
        rank = self.group.rank
        for step, receives in zip(schedule.plans[rank], receives_before(schedule, rank), strict=True):
            with _error_context(interpreter.describe_step(step)):
                interpreter.run_step(step, receives)
        return interpreter.finish()

    def send(self, tensor: Tensor, message: StageMessage, tag: int) -> PendingCollective:
        """Start to send a message."""
        return start_send(tensor, self._lane_group(message), to=message.receiver, tag=tag)

    def post(self, message: StageMessage, tag: int) -> tuple[Tensor, PendingCollective]:
        """Start to receive a message; return the buffer that it will fill, and a handle to wait on."""
        boundary = self.boundary
        buffer = torch.empty(boundary.shape, dtype=boundary.dtype, device=self.group.device)
        return buffer, start_receive(buffer, self._lane_group(message), source=message.sender, tag=tag)

    def _lane_group(self, message: StageMessage) -> Group:
        return self._lane_groups[message.lane] if self._lane_groups else self.group

    def _connect(self) -> None:
        """Send one value over every channel in a fixed order: NCCL blocks to connect on first use."""
        probe = torch.zeros(1, device=self.group.device)
        for message in _one_message_per_channel(self.group.size):
            if self._lane_groups and message.lane not in self._lane_groups:
                continue
            if self.group.rank == message.sender:
                start_send(probe, self._lane_group(message), to=message.receiver).wait()
            elif self.group.rank == message.receiver:
                start_receive(probe, self._lane_group(message), source=message.sender).wait()


class _Interpreter:
    """The state of one rank during one optimizer step: saved activations, and messages in flight."""

    def __init__(
        self,
        pipeline: Pipeline,
        schedule: PipelineSchedule,
        passes: Sequence[ForwardPass],
        before_last_backward: Callable[[int], None],
    ) -> None:
        self._pipeline = pipeline
        self._schedule = schedule
        self._passes = passes
        self._before_last_backward = before_last_backward
        self._rank = pipeline.group.rank
        self._is_training = any(step.kind == BACKWARD for step in schedule.plans[self._rank])
        self._loss: Tensor | None = None
        # Each forward step saves these for its backward step.
        self._inputs: dict[Step, Tensor] = {}
        self._outputs: dict[Step, Tensor | GradientEdge] = {}
        # Messages in flight have a tensor and a handle to wait on. Those that have arrived await their step.
        self._sending: dict[StageMessage, tuple[Tensor, PendingCollective]] = {}
        self._receiving: dict[StageMessage, tuple[Tensor, PendingCollective]] = {}
        self._arrived: dict[StageMessage, Tensor] = {}

    def run_step(self, step: Step, receives: Sequence[StageMessage]) -> None:
        """Post the receives that are due, wait for the step's input, run the pass, and send its result."""
        for message in receives:
            self._receiving[message] = self._pipeline.post(message, self._schedule.tag(message))
        # Transfers normally overlap with the passes, but a job can turn this fast path off.
        if self._pipeline.group.size > 1 and not is_on("overlap"):
            self._finish_transfers()
        incoming = self._schedule.incoming(self._rank, step)
        received = None if incoming is None else self._receive(incoming)
        result = self._forward(step, received) if step.kind == FORWARD else self._backward(step, received)
        outgoing = self._schedule.outgoing(self._rank, step)
        if outgoing is not None:
            self._send(outgoing, result)
        self._free_completed_sends()

    def finish(self) -> Tensor | None:
        """Wait for all sends and return the loss."""
        for message, (_, pending) in self._sending.items():
            action = f"sending to stage {message.stage}, microbatch {message.microbatch}"
            with _error_context(f"{self._describe_rank()}, {action}"):
                pending.wait()
        assert not self._receiving
        assert not self._arrived
        return self._loss

    def _forward(self, step: Step, received: Tensor | None) -> Tensor:
        """Run a forward pass and keep what its backward pass needs. Return the activations, or the loss."""
        if received is not None and self._is_training:
            self._inputs[step] = received.requires_grad_()
        with torch.set_grad_enabled(self._is_training):
            output = self._passes[step.chunk](received, step.microbatch)
        is_last_stage = self._schedule.outgoing(self._rank, step) is None
        self._check_output(output, is_last_stage)
        if is_last_stage:
            loss = output.detach()
            self._loss = loss if self._loss is None else self._loss + loss
        if self._is_training and output.requires_grad:
            # Keep only the graph, so that the activations are freed once they are sent.
            self._outputs[step] = output if is_last_stage else get_gradient_edge(output)
        return output.detach()

    def _backward(self, step: Step, gradient: Tensor | None) -> Tensor | None:
        """Run a backward pass, and return the gradient for the previous stage, or None in the first stage."""
        forward_step = step._replace(kind=FORWARD)
        activations_message = self._schedule.outgoing(self._rank, forward_step)
        # The gradient of these activations is back, which proves that their send has completed.
        if activations_message in self._sending:
            self._finish_send(activations_message)
        if step.microbatch == self._schedule.num_microbatches - 1:
            self._before_last_backward(step.chunk)
        output = self._outputs.pop(forward_step, None)
        if output is not None:  # None: no trainable parameter in this chunk or before it
            torch.autograd.backward(output, gradient)
        received = self._inputs.pop(forward_step, None)
        if received is None:
            return None
        if received.grad is None:
            raise TrainingError("the output of a chunk of layers does not depend on its input")
        return received.grad

    def _receive(self, message: StageMessage) -> Tensor:
        if message in self._arrived:
            return self._arrived.pop(message)
        buffer, pending = self._receiving.pop(message)
        pending.wait()
        return buffer

    def _send(self, message: StageMessage, tensor: Tensor | None) -> None:
        assert tensor is not None
        if message.receiver == self._rank:
            self._arrived[message] = tensor
            return
        tensor = tensor.contiguous()
        self._sending[message] = tensor, self._pipeline.send(tensor, message, self._schedule.tag(message))

    def _finish_send(self, message: StageMessage) -> None:
        """Wait for a send, and free its tensor."""
        _tensor, pending = self._sending.pop(message)
        pending.wait()

    def _finish_transfers(self) -> None:
        """Wait for all pending sends and receives of this rank.

        Call this only at the start of a step of the schedule. It cannot deadlock there: ``receives_before``
        times the receives so that no pending transfer depends on the step that is about to run.
        """
        for message in list(self._receiving):
            self._arrived[message] = self._receive(message)
        for message in list(self._sending):
            self._finish_send(message)

    def _free_completed_sends(self) -> None:
        completed = [message for message, (_, pending) in self._sending.items() if pending.is_done]
        for message in completed:
            self._finish_send(message)

    def _check_output(self, output: Tensor, is_last_stage: bool) -> None:
        boundary = self._pipeline.boundary
        shape = () if is_last_stage else boundary.shape  # the loss is a scalar of any dtype
        dtype = output.dtype if is_last_stage else boundary.dtype
        if output.shape != shape or output.dtype != dtype:
            raise TrainingError(
                "a chunk of layers returns the wrong shape or dtype",
                expected=f"{'loss' if is_last_stage else 'activations'} {tuple(shape)} of {dtype}",
                got=f"{tuple(output.shape)} of {output.dtype}",
            )

    def describe_step(self, step: Step) -> str:
        """Describe the rank, stage and microbatch of a step, for error messages."""
        stage = self._schedule.stage(self._rank, step.chunk)
        kind = "forward" if step.kind == FORWARD else "backward"
        return f"{self._describe_rank()}, stage {stage}, {kind} pass of microbatch {step.microbatch}"

    def _describe_rank(self) -> str:
        group = self._pipeline.group
        return f"rank {group.ranks[group.rank]}, place {group.rank} of {group.size} in the pipeline"


@functools.lru_cache(maxsize=16)
def receives_before(schedule: PipelineSchedule, rank: int) -> tuple[tuple[StageMessage, ...], ...]:
    """Return, for every step of a rank, the messages whose receives the rank posts before that step.

    On a GPU, a posted receive is a kernel that spins until the message is sent. Any pass may wait for all
    kernels of its device, for example when CUDA loads a kernel or Triton tunes one. If the sender needed the
    result of that pass first, both ranks would hang.

    So we simulate the schedule, and post each receive before the first step that starts once the message is
    sent. No pending send or receive then depends on the step that is about to run.
    """
    end_times = simulate(schedule, backward_ratio=1).ends  # every step takes one unit of time
    start_times = [end - 1 for end in end_times[rank]]
    receives: list[list[StageMessage]] = [[] for _ in start_times]
    for sender, plan in enumerate(schedule.plans):
        if sender == rank:  # its messages to itself stay in memory
            continue
        for step, send_time in zip(plan, end_times[sender], strict=True):
            message = schedule.outgoing(sender, step)
            if message is not None and message.receiver == rank:
                next_step = bisect.bisect_left(start_times, send_time)
                receives[next_step].append(message)
    return tuple(map(tuple, receives))


def chunks_of_rank(
    num_layers: int, group: Group, *, num_chunks: int = 1, embedding_cost: float = 0.0, head_cost: float = 0.0
) -> list[Chunk]:
    """Return this pipeline rank's ``num_chunks`` chunks of layers.

    See ``split_layers`` for the costs and the errors.
    """
    chunks = stage_chunks(num_layers, group.size * num_chunks, embedding_cost, head_cost)
    return [chunks[stage] for stage in stages_of(group.rank, group.size, num_chunks)]


def lane_groups(world: World, num_chunks: int | None = None) -> LaneGroups:
    """Create one communicator per lane, as NCCL needs. All ranks must call this function.

    NCCL runs the operations of a communicator in order, so a receive posted ahead would block a send that
    other ranks wait for. Gloo needs no such groups, because its messages have tags.

    Args:
        world: all ranks.
        num_chunks: chunks per rank; with one, no message goes from one end of the pipeline to the other.
    """
    pipelines = world.mesh.groups(("pp",))
    used = {message.lane for message in _one_message_per_channel(world.mesh.pp, is_ring=num_chunks != 1)}
    # `pick` creates a new process group for each pipeline, and returns the one that has this rank.
    return {lane: world.pick(pipelines, is_new=True) for lane in LANES if lane in used}


def _one_message_per_channel(num_ranks: int, *, is_ring: bool = True) -> Iterator[StageMessage]:
    """Yield a dummy message for every channel, in a fixed order. In a ring, the two ends are neighbours."""
    if num_ranks == 1:
        return
    for kind, direction in ((FORWARD, 1), (BACKWARD, -1)):
        for sender in range(num_ranks):
            neighbour = sender + direction
            if is_ring or 0 <= neighbour < num_ranks:
                yield StageMessage(kind, stage=0, microbatch=0, sender=sender, receiver=neighbour % num_ranks)


@contextlib.contextmanager
def _error_context(where: str) -> Iterator[None]:
    """Add the location ``where`` to any exception that the block raises."""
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
