"""Compute the cross-entropy of training samples, for each of their documents.

``samples.lookup`` calls this module for ``tokenmill samples``. It loads a whole checkpoint on one device.
"""

import itertools

import torch
from torch import Tensor

from tokenmill.config.values import build
from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.layers.named import check_layer_code
from tokenmill.models.mtp_weights import without_mtp
from tokenmill.models.rope import all_tables
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.devices import choose_device
from tokenmill.training.samples.corpus import TrainedSample
from tokenmill.training.samples.job_files import KeptCheckpoint


class SampleScorer:
    """A checkpoint's model, loaded in the dtype of its weights to score samples.

    Raises:
        ConfigError: the device does not exist, or the model needs code that is not allowed or has changed.
    """

    def __init__(self, kept: KeptCheckpoint, device: str) -> None:
        checkpoint = without_mtp(Checkpoint(kept.url, kept.files))
        check_layer_code(checkpoint.state, kept.url)
        self._device = choose_device(device, 0)
        config = build(TransformerConfig, checkpoint.state.model, kept.url)
        names = [name for name in checkpoint.names if name.startswith("model.")]
        weights = {name.removeprefix("model."): checkpoint.read(name).to(self._device) for name in names}
        self._model = Transformer.from_tensors(config, weights).eval()
        checkpoint.close()

    @torch.no_grad()
    def score(self, sample: TrainedSample, *, mask_documents: bool) -> list[tuple[float, int]]:
        """Return the summed loss in nats and the number of labels, for each document of a sample."""
        inputs = torch.from_numpy(sample.inputs).to(self._device)[None]
        labels = torch.from_numpy(sample.labels).to(self._device)[None]
        borders = [0, *itertools.accumulate(end - start for _, start, end in sample.spans)]
        # With document masks, each document runs separately, so that it cannot attend to the others.
        parts = torch.tensor_split(inputs, borders[1:-1], dim=1) if mask_documents else (inputs,)
        hidden = torch.cat([self._forward(part, inputs.shape[1]) for part in parts if part.numel()], dim=1)
        scores = []
        for start, end in itertools.pairwise(borders):
            positions = slice(max(0, start - 1), end - 1)  # a token is the label of the position before it
            num_labels = int((labels[:, positions] != IGNORED).sum())
            loss = float(self._model.loss(hidden[:, positions], labels[:, positions])) if num_labels else 0.0
            scores.append((loss, num_labels))
        return scores

    def _forward(self, inputs: Tensor, seq_len: int) -> Tensor:
        # Some kinds of RoPE depend on the sequence length, which in training is that of the whole sample.
        positions = torch.arange(inputs.shape[1], device=self._device)[None]
        lengths = torch.full_like(positions, seq_len)
        rope = all_tables(self._model.config, positions, self._model.head_weight.dtype, lengths)
        hidden: Tensor = self._model(inputs, rope=rope)
        return hidden
