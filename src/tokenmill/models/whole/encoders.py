"""Move the encoders of a model that transformers runs between its weights and its carried tensors.

An import carries them (see ``models.carried``), so that no job holds them in memory or rounds them. They are
weights again only where they change, such as in the merge of an adapter that covers them.
"""

from dataclasses import replace

from tokenmill.models.carried import UNUSED_PREFIX, Carried, omits_unused, with_unused
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.checkpoint.views import CheckpointView
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.tensors import list_paths


def split_encoders(config: TransformerConfig) -> tuple[TransformerConfig, set[str]]:
    """Return the config of a model without its encoders, and the names of the tensors that it then lacks.

    The config is unchanged unless transformers runs the model and the model has encoders.
    """
    kind = config.transformers
    if kind is None or not (kind.encoders and kind.unused):
        return config, set()
    decoder = replace(config, transformers=replace(kind, omits_unused=True))
    names = list_paths(config).keys() - list_paths(decoder).keys()
    return (decoder if names else config), names


def with_encoders(checkpoint: Checkpoint) -> Checkpoint:
    """Return a view of a checkpoint in which the encoders of a model that transformers runs are weights."""
    state = checkpoint.state
    if not omits_unused(state.model):
        return checkpoint
    tensors = {name.replace(UNUSED_PREFIX, "model.", 1): name for name in checkpoint.names}
    rest = replace(Carried.from_state(state), encoders=())
    return CheckpointView(checkpoint, rest.add_to(replace(state, model=with_unused(state.model))), tensors)
