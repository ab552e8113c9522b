"""Programs for the ranks of a gang with sharded model states."""

import gc
import weakref
from dataclasses import replace
from unittest import mock

import torch
from tools.lib.parity_runs import MODELS, make_learner

from tokenmill.parallel import sharded_gradients, sharded_weights
from tokenmill.parallel.sharded_weights import gathered_in_turn, units_of
from tokenmill.training.parallel_config import ParallelConfig

MODEL = replace(MODELS["llama tied"], num_layers=3)
FSDP = ParallelConfig(sharding="parameters")


def whole_units(chunk):
    parameters = dict(chunk.named_parameters())
    return [
        unit
        for unit, names in units_of(parameters).items()
        if any(parameters[name].untyped_storage().nbytes() > parameters[name].itemsize for name in names)
    ]


def collectives_of_a_step(world, recompute):
    """Each collective of a step, with the units that are whole when it starts; then those left whole."""
    learner, events = make_learner(world, MODEL, replace(FSDP, recompute=recompute)), []
    [chunk] = learner.model.chunks

    def noted(module, name, label):
        start = getattr(module, name)
        return mock.patch.object(
            module, name, lambda *given: events.append((label, whole_units(chunk))) or start(*given)
        )

    with (
        noted(sharded_weights, "start_all_gather", "gather"),
        noted(sharded_gradients, "start_reduce_scatter", "reduce"),
    ):
        learner.learn(1)
    learner.model.evaluate([learner.model.local(learner._loader.batch(range(2)))])
    return events, whole_units(chunk)


def gathered_weights(world, parallel):
    """The weights after a step, taken at once and unit by unit; and whether the model goes by its count."""
    learner = make_learner(world, MODEL, parallel)
    learner.learn(1, overlap=True)
    [chunk] = learner.model.chunks
    with learner.model.whole_weights():
        learner.model.evaluate([learner.model.local(learner._loader.batch(range(2)))])
        at_once = chunk.state_dict()
    in_turn = {
        name: chunk.get_parameter(name).detach() for names in gathered_in_turn(chunk) for name in names
    }
    at_once, in_turn = ({name: value.clone() for name, value in each.items()} for each in (at_once, in_turn))
    is_absent = bool(chunk.embed.weight.isnan().all())
    alive = weakref.ref(chunk.embed.weight)
    gc.disable()
    del learner, chunk
    is_freed = alive() is None
    gc.enable()
    return at_once, in_turn, is_absent, is_freed


def short_training(world, parallel, overlap):
    """Losses and the checkpoint's tensors of two steps in bfloat16."""
    learner = make_learner(
        world, replace(MODELS["hybrid"], num_layers=3, attention_layers=(1,)), parallel, torch.bfloat16
    )
    losses = [learner.learn(step, overlap=overlap).loss for step in (1, 2)]
    return losses, {item.name: item.values.clone() for item in learner.checkpoint_tensors()}
