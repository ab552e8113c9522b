"""One layer of multi-token prediction (MTP) as a decoder with a single block.

In this form the layer runs wherever a model does: with the paged KV cache, the CPU decoder, CUDA graphs and
tensor parallelism. Those paths take nothing but token ids, whereas the layer also reads a hidden state at
each position. The states are therefore stored by cache slot, and an *input id* names both parts:

    input id = slot of the hidden state * vocab_size + id of the token that follows it

``mtp`` drafts with these decoders. Shapes: T tokens of a pass, H hidden_size.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine_protocol import EngineLike
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.requests import Ids
from tokenmill.inference.stage import Stage
from tokenmill.inference.uploads import upload
from tokenmill.models.attention import times
from tokenmill.models.mtp import MTPLayer
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.parts import Chunk


class MtpInput(nn.Module):
    """The part of an MTP layer before its block, which takes the place of the decoder's embedding.

    Attributes:
        tokens: the target model's embedding.
        states: [slots, H], the hidden state of the target model or the previous depth in each cache slot.
    """

    def __init__(self, target: Transformer, layer: MTPLayer) -> None:
        super().__init__()
        self._config = target.config
        self.tokens = target.embed
        self.embed_norm = layer.embed_norm
        self.hidden_norm = layer.hidden_norm
        self.projection = layer.projection
        self.states = torch.empty(0)

    @property
    def weight(self) -> Tensor:
        """The embedding's weight, which a tied output layer reads."""
        return self.tokens.weight

    def allocate(self, num_pages: int, stage: Stage) -> None:
        """Allocate the hidden states of a KV cache with this many pages. 0 frees them."""
        shape = num_pages * PAGE_SIZE, self._config.hidden_size
        self.states = torch.zeros(shape, dtype=stage.dtype, device=stage.device)

    def store(self, slots: list[int], states_th: Tensor) -> None:
        """Store hidden states in their cache slots."""
        if states_th.is_cpu and self.states.dtype == torch.float32:  # NumPy is faster for a few rows
            self.states.numpy()[slots] = states_th.numpy()
        else:  # the CPU decoder returns float32 for any model
            self.states.index_copy_(0, upload([slots], states_th.device)[0], states_th.to(self.states.dtype))

    def encode(self, slots: Sequence[int], next_tokens: Sequence[int]) -> list[int]:
        """Return the input ids that pair the state in each slot with the token that follows it."""
        vocab_size = self._config.vocab_size
        return [slot * vocab_size + token for slot, token in zip(slots, next_tokens, strict=True)]

    def inputs(self, ids_bs: Tensor, positions_bs: Tensor) -> tuple[Tensor, None]:
        """Return the block's input, as ``Transformer.forward_mtp`` computes it, and no per-layer inputs."""
        config = self._config
        embedded_bsh = times(self.tokens(ids_bs % config.vocab_size), config.embedding_factor)
        hidden_bsh = times(self.states[ids_bs // config.vocab_size], 1 / config.output_factor)
        joined = torch.cat([self.embed_norm(embedded_bsh), self.hidden_norm(hidden_bsh)], dim=-1)
        return self.projection(joined), None


@dataclass
class MtpEngine:
    """The ``EngineLike`` of one MTP layer, which shares the embedding and output layer of its target."""

    config: EngineConfig
    model: Transformer
    input: MtpInput
    seq_len: int
    vocab_size: int
    batch_tokens: int
    cache_tokens: int
    stage: Stage

    def check_first_step(self) -> None:
        """Do nothing, because the target's check covers the same kernels."""

    def check_prompt(self, name: str, ids: Ids) -> None:
        """Do nothing, because the target checks the prompts."""


def build_engines(target: EngineLike, layers: Sequence[MTPLayer]) -> list[MtpEngine]:
    """Build an engine for each of a model's MTP layers, without copying any weights."""
    config = replace(target.model.config, num_mtp_layers=len(layers))
    # On a GPU, ``compile`` asks for CUDA graphs. On a CPU, the compiled step cannot read input ids.
    has_graphs = target.config.cuda_graphs or target.config.compile
    options = replace(target.config, compile=False, cuda_graphs=has_graphs)
    engines = []
    for number, layer in zip(config.mtp_layers, layers, strict=True):
        chunk = Chunk(first_layer=number, end_layer=number + 1, has_embedding=True, has_head=True)
        with torch.device("meta"):
            model = Transformer(config.with_mtp_blocks, target.model.layout, chunk)
        layer_input = MtpInput(target.model, layer)
        model.add_module("embed", layer_input)
        model.layers[str(number)] = layer.block
        model.norm = layer.norm
        model.head = target.model.head
        engines.append(
            MtpEngine(
                config=options,
                model=model.eval(),
                input=layer_input,
                seq_len=target.seq_len,
                vocab_size=target.vocab_size,
                batch_tokens=target.batch_tokens,
                cache_tokens=target.cache_tokens,
                stage=Stage(model),
            )
        )
    return engines
