"""A GPT-2 and its training loop in plain PyTorch, with the sizes of nanoGPT's recipe for a CPU: a baseline.

It is written from the description of the model (Radford et al., 2019, section 2.3) and of the recipe (learned
positions, LayerNorm, GELU, tied output, scaled_dot_product_attention, torch's AdamW, clipping at 1), because
nanoGPT is no package. It is not nanoGPT's code: its own loop also draws random windows and estimates losses.
"""

import time
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn import functional

VOCAB_SIZE, SEQ_LEN, BATCH_SIZE = 65, 64, 12
HIDDEN_SIZE, NUM_LAYERS, NUM_HEADS = 128, 4, 4


class Block(nn.Module):
    """Attention and a gateless layer, each behind a norm."""

    def __init__(self) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(HIDDEN_SIZE, bias=False)
        self.qkv = nn.Linear(HIDDEN_SIZE, 3 * HIDDEN_SIZE, bias=False)
        self.output = nn.Linear(HIDDEN_SIZE, HIDDEN_SIZE, bias=False)
        self.mlp_norm = nn.LayerNorm(HIDDEN_SIZE, bias=False)
        self.up = nn.Linear(HIDDEN_SIZE, 4 * HIDDEN_SIZE, bias=False)
        self.down = nn.Linear(4 * HIDDEN_SIZE, HIDDEN_SIZE, bias=False)

    def forward(self, stream: Tensor) -> Tensor:
        """Map [B, S, H] to [B, S, H]."""
        query, key, value = (
            part.view(*part.shape[:2], NUM_HEADS, -1).transpose(1, 2)
            for part in self.qkv(self.attention_norm(stream)).split(HIDDEN_SIZE, dim=2)
        )
        mixed = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        stream = stream + self.output(mixed.transpose(1, 2).reshape(stream.shape))
        result: Tensor = stream + self.down(functional.gelu(self.up(self.mlp_norm(stream))))
        return result


class GPT2(nn.Module):
    """The decoder."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCAB_SIZE, HIDDEN_SIZE)
        self.positions = nn.Embedding(SEQ_LEN, HIDDEN_SIZE)
        self.blocks = nn.Sequential(*(Block() for _ in range(NUM_LAYERS)))
        self.norm = nn.LayerNorm(HIDDEN_SIZE, bias=False)
        for parameter in self.parameters():
            if parameter.dim() > 1:
                nn.init.normal_(parameter, std=0.02)

    def forward(self, ids: Tensor, labels: Tensor) -> Tensor:
        """Mean loss of labels [B, S] for ids [B, S]."""
        stream = self.embed(ids) + self.positions.weight[: ids.shape[1]]
        logits = functional.linear(self.norm(self.blocks(stream)), self.embed.weight)
        return functional.cross_entropy(logits.flatten(0, 1), labels.flatten())


class PeerStep:
    """The model, torch's AdamW, and one step of the loop."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.model = GPT2()
        matrices = [value for value in self.model.parameters() if value.dim() > 1]
        vectors = [value for value in self.model.parameters() if value.dim() == 1]
        groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
        self.optimizer = torch.optim.AdamW(groups, lr=1e-4, betas=(0.9, 0.99))

    def run(self, tokens: Tensor) -> float:
        """Learn from [B, S + 1] ids; gives the mean loss."""
        loss = self.model(tokens[:, :-1], tokens[:, 1:])
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)
        return float(loss.detach())


def seconds_of(step: Callable[[], object], count: int) -> list[float]:
    """Seconds of this thread on the processor for each of some steps."""
    result = []
    for _ in range(count):
        began = time.thread_time()
        step()
        result.append(time.thread_time() - began)
    return result
