"""A small training of its own, in any layout, for the tests of checkpoints."""

import logging
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.models.checkpoint import tensor_files
from tokenmill.parallel.collectives import Group, World
from tokenmill.parallel.data_parallel import GradientBuckets
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import divide
from tokenmill.run_folder.files.checkpoint_index import list_steps, step_folder
from tokenmill.training.checkpointing.checkpointer import Checkpointer, RunIdentity, SavePolicy
from tokenmill.training.checkpointing.saving import local_tensors
from tokenmill.training.optimization.clipping import clip_scale, gradient_norm
from tokenmill.training.optimization.optimizer import AdamW
from tokenmill.training.optimization.optimizer_config import OptimizerConfig

IDENTITY = RunIdentity(model={"width": 7}, config={"seed": 1}, tokenizer_sha256="ab")
ROWS = 12
"""Rows of the global batch."""


class Paths(nn.Module):
    """Odd sizes, two dims and one."""

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        draw = torch.Generator().manual_seed(1)
        self.first = nn.Parameter(torch.randn(7, 5, generator=draw).to(dtype))
        self.bias = nn.Parameter(torch.randn(5, generator=draw).to(dtype))
        self.second = nn.Parameter(torch.randn(5, 3, generator=draw).to(dtype))

    def forward(self, inputs: Tensor) -> Tensor:
        """Sum of squares of [rows, 7]."""
        return (((inputs @ self.first).tanh() + self.bias) @ self.second).square().sum()


class Small:
    """A model that learns made-up rows, data parallel.

    Args:
        layout: this rank's groups.
        shard: ZeRO-1.
        dtype: of the parameters.
        url: where its checkpoints go.
        policy: how they are written.
        identity: of the run.
    """

    def __init__(
        self,
        layout: Layout,
        *,
        shard: bool,
        dtype: torch.dtype,
        url: str,
        policy: SavePolicy | None = None,
        identity: RunIdentity = IDENTITY,
    ) -> None:
        self.layout, self.model, self.done, self.norms = layout, Paths(dtype), 0, list[float]()
        parameters = dict(self.model.named_parameters())
        placements = {name: Placement.whole(*value.shape) for name, value in parameters.items()}
        self.buckets = GradientBuckets(parameters, placements, layout, shard=shard, bucket_bytes=150)
        rows = {name: rows.values for name, rows in self.buckets.rows.items()}
        self.optimizer = AdamW(rows, OptimizerConfig(max_gradient_norm=0.5))
        log = logging.getLogger("small")
        self.progress = Checkpointer(url, identity, layout.everyone, log, policy)

    def learn(self, num_steps: int) -> None:
        """Do steps; every rank takes its part of the rows."""
        for _ in range(num_steps):
            self.done += 1
            rows = torch.randn(ROWS, 7, generator=torch.Generator().manual_seed(self.done))
            mine = rows.to(self.model.first.dtype).chunk(self.layout.data.size)[self.layout.data.rank]
            self.buckets.start_step()
            for index, microbatch in enumerate(mine.chunk(2)):
                if index == 1:
                    self.buckets.start_last_microbatch()
                torch.autograd.backward(self.model(microbatch) / ROWS)
            self.buckets.finish_step()
            counted, names = self.buckets.counted(), sorted(self.buckets.rows)
            self.norms.append(gradient_norm(counted, self.layout.everyone, names))
            scale = clip_scale(self.norms[-1], 0.5)
            self.optimizer.step(self.buckets.gradients, learning_rate=1e-2, scale=scale)
            self.buckets.gather()

    def save(self) -> None:
        """Begin to write a checkpoint."""
        held = local_tensors([self.buckets], self.optimizer)
        counters = {"num_updates": self.optimizer.num_updates}
        self.progress.save(held, step=self.done, consumed_tokens=self.done * ROWS, counters=counters)

    def restore(self) -> bool:
        """Resume from the newest checkpoint."""
        state = self.progress.restore(local_tensors([self.buckets], self.optimizer))
        if state is None:
            return False
        self.done, self.optimizer.num_updates = state.step, state.extra["counters"]["num_updates"]
        return True

    def branch(self, url: str) -> None:
        """Begin where the newest checkpoint of another run ends."""
        step = list_steps(url)[-1]
        opened = tensor_files.open_folder(step_folder(url, step))
        state = self.progress.branch(opened, local_tensors([self.buckets], self.optimizer))
        self.done, self.optimizer.num_updates = state.step, state.extra["counters"]["num_updates"]

    def parameters(self) -> dict[str, Tensor]:
        """Copies of all parameters."""
        return {name: value.detach().clone() for name, value in self.model.named_parameters()}


@dataclass(frozen=True, kw_only=True)
class Way:
    """Options of one part of a run."""

    shard: bool = False
    dtype: str = "float64"
    in_background: bool = True
    num_steps: int = 0
    """Steps after what is there."""


def continue_run(world: World, url: str, way: Way) -> tuple[dict[str, Tensor], list[float]]:
    """Restore if there is something, learn, save; gives the parameters and the norms."""
    subject = Small(
        Layout.of(world),
        shard=way.shard,
        dtype=getattr(torch, way.dtype),
        url=url,
        policy=SavePolicy(in_background=way.in_background, keep=9, timeout_seconds=60),
    )
    subject.restore()
    subject.learn(way.num_steps)
    subject.save()
    values = subject.parameters()
    if way.in_background:
        subject.learn(2)  # must not reach what is being written
    subject.progress.finish()
    return values, subject.norms


def alone(url: str, way: Way) -> tuple[dict[str, Tensor], list[float]]:
    """``continue_run`` in this process."""
    with World(rank=0, mesh=Mesh(), device=torch.device("cpu"), store=None, timeout_seconds=1) as world:
        return continue_run(world, url, way)


def dies_while_saving(url: str, where: str, reached: str) -> None:
    """Save after step 2, then hang in the middle of the save after step 3 until killed."""
    subject = Small(Layout.alone(), shard=False, dtype=torch.float32, url=url)
    subject.learn(2)
    subject.save()
    subject.progress.finish()

    def hang(folder: str, *_: Any, **__: Any) -> Any:
        if where == "write_shard":
            Path(folder).mkdir(parents=True)
            (Path(folder) / "shard-00000.safetensors").write_bytes(b"\x40\x00\x00")
        Path(reached).touch()
        time.sleep(120)

    vars(tensor_files)[where] = hang
    subject.learn(1)
    subject.save()
    subject.progress.finish()


class SeenWorld(World):
    """One rank's view of a world that was never started."""

    def __init__(self, rank: int, mesh: Mesh) -> None:
        self.rank, self.mesh, self.device = rank, mesh, torch.device("cpu")
        self.everyone = Group(rank=rank, ranks=tuple(range(mesh.world_size)), device=self.device)

    def pick(self, groups: Sequence[tuple[int, ...]], *, is_new: bool = True) -> Group:
        """This rank's of some groups."""
        mine = next(ranks for ranks in groups if self.rank in ranks)
        return Group(rank=mine.index(self.rank), ranks=mine, device=self.device)


WHOLE: Mapping[str, tuple[int, ...]] = {
    "embed.weight": (37, 6),
    **{f"layers.{layer}.norm": (6,) for layer in range(5)},
    **{f"layers.{layer}.column": (11, 6) for layer in range(5)},
    **{f"layers.{layer}.row": (6, 11) for layer in range(5)},
    **{f"layers.{layer}.experts": (8, 3, 6) for layer in range(5)},
    "norm": (6,),
    "head.weight": (37, 6),
}


def whole_values(name: str, kind: str) -> Tensor:
    """Made-up values of a whole tensor, all different."""
    number = sorted(WHOLE).index(name.replace("head.", "embed.")) * 10 + ("model", "mean", "square").index(
        kind
    )
    return torch.arange(math.prod(WHOLE[name]), dtype=torch.float64).view(WHOLE[name]) + 1000 * number


class Part:
    """The chunk of an imaginary model that one rank of a mesh holds, with its optimizer.

    Args:
        rank: the rank.
        mesh: the grid.
        shard: ZeRO-1.
        fill: with its values; else with zeros.
    """

    def __init__(self, rank: int, mesh: Mesh, *, shard: bool, fill: bool) -> None:
        self.layout = Layout.of(SeenWorld(rank, mesh))
        places = {name: place for name in WHOLE if (place := self._place(name)) is not None}
        parameters = {
            name: nn.Parameter(self._cut(name, "model", place[0], place[1]) * float(fill))
            for name, place in places.items()
        }
        placements = {name: place[0] for name, place in places.items()}
        self.buckets = GradientBuckets(
            parameters, placements, self.layout, shard=shard, tied=("embed.weight", "head.weight")
        )
        rows = self.buckets.rows
        self.optimizer = AdamW({name: part.values for name, part in rows.items()}, OptimizerConfig())
        for name, kinds in self.optimizer.state().items():
            for kind, values in kinds.items():
                box = values.movedim(0, rows[name].dim)
                box.copy_(self._cut(name, kind, rows[name].placement, tuple(box.shape)) * float(fill))
        self.held = local_tensors([self.buckets], self.optimizer)

    def wrong(self) -> list[str]:
        """Tensors that do not hold the values that belong there."""
        result = []
        for item in self.held:
            prefix, _, name = item.name.partition(".")
            kind, name = (prefix, name) if prefix == "model" else tuple(name.split(".", 1))
            want = self._cut(name, kind, item.placement, tuple(item.values.shape))
            if not torch.equal(item.values, want):
                result.append(item.name)
        return result

    def _cut(self, name: str, kind: str, placement: Placement, shape: tuple[int, ...]) -> Tensor:
        slices = [slice(start, start + size) for start, size in zip(placement.offset, shape, strict=True)]
        return whole_values(name, kind)[tuple(slices)].clone()

    def _place(self, name: str) -> tuple[Placement, tuple[int, ...]] | None:
        """Placement and shape of this rank's piece; None if another stage holds the parameter."""
        layout, shape = self.layout, WHOLE[name]
        first, end = divide(5, layout.pp.size, layout.pp.rank)
        layer = int(name.split(".")[1]) if name.startswith("layers") else None
        is_here = {
            "embed.weight": layout.pp.rank == 0,
            "head.weight": layout.pp.rank == layout.pp.size - 1,
            "norm": layout.pp.rank == layout.pp.size - 1,
        }.get(name, layer is not None and first <= layer < end)
        if not is_here:
            return None
        if name.endswith("norm"):
            return Placement(shape=shape, offset=(0,), sums=("tp",), is_owner=layout.tp.rank == 0), shape
        dim = 1 if name.endswith("row") else 0
        group = layout.expert if name.endswith("experts") else layout.tp
        start, stop = divide(shape[dim], group.size, group.rank)
        offset = tuple(start if each == dim else 0 for each in range(len(shape)))
        piece = tuple(stop - start if each == dim else size for each, size in enumerate(shape))
        is_expert = name.endswith("experts")
        is_owner = not is_expert or layout.tp.rank == 0
        return Placement(shape=shape, offset=offset, is_expert=is_expert, is_owner=is_owner), piece


def limited(url: str, reached: str) -> None:
    """Save after step 2; then files may not grow, as on a full disk, and step 3 is to be saved."""
    import resource
    import signal

    subject = Small(Layout.alone(), shard=False, dtype=torch.float32, url=url)
    subject.learn(2)
    subject.save()
    subject.progress.finish()
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (300, resource.RLIM_INFINITY))
    subject.learn(1)
    subject.save()
    reported = []
    for _ in range(500):
        try:
            subject.progress.check()
        except Exception as error:  # what the trainer would see
            reported.append(str(error))
            break
        time.sleep(0.01)
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    Path(reached).write_text("\n".join(reported))
