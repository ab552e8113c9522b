"""Initialize the embedding and the output layer so that a new model starts as a bigram model.

    token windows ──count pairs, smooth──► p(y | x) ──Adam on soft labels──► embedding, output layer

With ``init: zero_outputs`` the transformer blocks add nothing at first, so the model is
softmax(W norm(E[x])). Fitting one row of bigram counts teaches it as much as all occurrences of that token
would, at the cost of one. That pays off in training runs that are too short to read all their text.
"""

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.cross_entropy import ROW_PADDING, linear_softmax
from tokenmill.parallel.collectives import broadcast
from tokenmill.training.learner import Learner
from tokenmill.training.optimization.optimizer import AdamW
from tokenmill.training.optimization.optimizer_config import OptimizerConfig, ParameterRule
from tokenmill.training.streams import Window
from tokenmill.training.trainer_config import BIGRAM_ROWS

_DISCOUNT = 0.75
"""The absolute discount of Kneser-Ney smoothing."""
_EMBEDDING_RATE = 0.12
"""Learning rate of the embedding."""
_HEAD_RATE = 2.4
"""Learning rate of the output layer, before it is divided by the hidden size."""


class Bigrams:
    """The bigram probabilities p(label | input) of a text, with Kneser-Ney smoothing.

    Args:
        windows: the text, as windows of inputs and labels.
        vocab_size: the model's vocabulary size.
        weights: the weight of each window's pairs, 1 by default. A pair's discount is scaled by the mean
            weight of its occurrences, so a high weight does not make a rare pair seem well attested.

    Attributes:
        frequencies: [V] the share of each id among the inputs. No share is zero.
    """

    def __init__(self, windows: Iterable[Window], vocab_size: int, weights: Sequence[float] = ()) -> None:
        # Encode each pair (input, label) as one integer. A negative label is not trained on.
        keys = [(inputs * vocab_size + labels)[labels >= 0] for inputs, labels in windows]
        pairs, counts, pair_weights = _count(keys, weights or [1.0] * len(keys))
        inputs, self._labels = np.divmod(pairs, vocab_size)
        self._starts = np.searchsorted(inputs, np.arange(vocab_size + 1))  # each input's first pair
        totals = np.bincount(inputs, counts * pair_weights, vocab_size) + _DISCOUNT
        # p(y | x) = _discounted[x, y] + _backoff[x] * _continuation[y]. _discounted is a sparse matrix in CSR
        # form, and _backoff is the mass that the discount frees.
        self._discounted = ((counts - _DISCOUNT) * pair_weights / totals[inputs]).astype(np.float32)
        num_followers = np.bincount(inputs, pair_weights, vocab_size) + 1
        self._backoff = torch.from_numpy(_DISCOUNT * num_followers / totals).float()
        num_contexts = np.bincount(self._labels, pair_weights, vocab_size) + 1
        self._continuation = torch.from_numpy(num_contexts / num_contexts.sum()).float()
        self.frequencies = torch.from_numpy(totals / totals.sum()).float()

    def subtract(self, probabilities: Tensor, ids: Tensor) -> Tensor:
        """Subtract the bigram distributions that follow ``ids`` [R] from ``probabilities`` [R, V], in place.

        ``ids`` must be on the CPU.
        """
        device = probabilities.device
        # Subtract the dense backoff term, and then the sparse term of the pairs that were seen.
        probabilities.addr_(self._backoff[ids].to(device), self._continuation.to(device), alpha=-1)
        starts = self._starts[ids.numpy()]
        num_pairs = self._starts[ids.numpy() + 1] - starts
        rows = np.repeat(np.arange(len(ids)), num_pairs)
        first_in_result = num_pairs.cumsum() - num_pairs
        pair_indices = np.arange(len(rows)) + (starts - first_in_result)[rows]
        cells = torch.from_numpy(rows).to(device), torch.from_numpy(self._labels[pair_indices]).to(device)
        probabilities[cells] -= torch.from_numpy(self._discounted[pair_indices]).to(device)
        return probabilities


def _count(
    keys: Sequence[NDArray[np.int64]], weights: Sequence[float]
) -> tuple[NDArray[np.int64], NDArray[np.float64], NDArray[np.float64]]:
    """Return the sorted distinct keys, their counts, and the mean weight of their occurrences."""
    keys_by_weight: dict[float, list[NDArray[np.int64]]] = {}
    for window_keys, weight in zip(keys, weights, strict=True):
        keys_by_weight.setdefault(weight, []).append(window_keys)
    counted = {
        weight: np.unique(np.concatenate(arrays), return_counts=True)
        for weight, arrays in keys_by_weight.items()
    }
    pairs = np.unique(np.concatenate([group_keys for group_keys, _ in counted.values()]))
    counts = np.zeros(len(pairs))
    weight_sums = np.zeros(len(pairs))
    for weight, (group_keys, group_counts) in counted.items():
        indices = np.searchsorted(pairs, group_keys)
        counts[indices] += group_counts
        weight_sums[indices] += weight * group_counts
    return pairs, counts, weight_sums / counts


def fit_bigrams(
    bigrams: Bigrams, hidden_size: int, *, num_steps: int, seed: int, device: torch.device | str = "cpu"
) -> tuple[Tensor, Tensor]:
    """Fit an embedding and an output layer to the bigram probabilities, and return both as [V, H]."""
    generator = torch.Generator().manual_seed(seed)
    frequencies = bigrams.frequencies
    vocab_size = len(frequencies)
    embedding = 0.3 * torch.randn(vocab_size, hidden_size, generator=generator)
    head = torch.zeros_like(embedding)
    embedding[:, 0] = 1.0  # a channel that all tokens share predicts the unigram frequencies
    head[:, 0] = (frequencies.log() - frequencies.log().mean()) / 3
    embedding = embedding.to(device)
    head = head.to(device)
    rules = (
        ParameterRule(names="head", learning_rate_factor=_HEAD_RATE / hidden_size / _EMBEDDING_RATE),
        ParameterRule(),
    )
    config = OptimizerConfig(beta1=0.8, eps=1e-12, weight_decay=0.0, rules=rules)
    optimizer = AdamW({"embedding": embedding, "head": head}, config)
    # Importance sampling: rare tokens are sampled more often than they occur, and get a lower weight.
    num_rows = min(BIGRAM_ROWS, vocab_size)
    inclusion_probabilities = (functional.normalize(frequencies.sqrt(), p=1, dim=0) * num_rows).clamp(max=1)
    # One thread for all steps: a new one would fault in the buffers of its matmuls again.
    with ThreadPoolExecutor(1, initializer=torch.set_num_threads, initargs=(1,)) as pool:
        for step in range(num_steps):
            rows = torch.multinomial(frequencies.sqrt(), num_rows, generator=generator)
            weights = (frequencies / inclusion_probabilities)[rows, None].to(device)
            gradients = _gradients(embedding, head, bigrams, rows, weights, pool)
            # The learning rate warms up for three steps, and decays linearly in the second half.
            rate_factor = min(1, (step + 1) / 3, 2 * (1 - step / num_steps))
            optimizer.step(gradients, learning_rate=_EMBEDDING_RATE * rate_factor)
    return functional.rms_norm(embedding, (hidden_size,)), head


def _gradients(
    embedding: Tensor, head: Tensor, bigrams: Bigrams, rows: Tensor, weights: Tensor, pool: ThreadPoolExecutor
) -> dict[str, Tensor]:
    """Return the gradients of the weighted cross-entropy of the tokens ``rows`` against soft labels."""
    ids = rows.to(embedding.device)
    vectors = embedding[ids]
    inverse_rms = vectors.square().mean(dim=1, keepdim=True).rsqrt()
    normed = vectors * inverse_rms
    weighted = normed * weights
    # ``predict`` fills this buffer with the gradient of the logits: the softmax minus the soft labels.
    padded = head.new_empty(len(rows), len(head) + ROW_PADDING)
    grad_logits = padded[:, : len(head)]
    grad_normed = torch.empty_like(normed)
    grad_head = torch.empty_like(head)

    def predict(part: slice) -> None:
        probabilities = linear_softmax(normed[part], head, padded[part])
        grad_normed[part] = (bigrams.subtract(probabilities, rows[part]) @ head) * weights[part]

    _in_halves(predict, normed, pool)
    _in_halves(lambda part: torch.mm(grad_logits.T[part], weighted, out=grad_head[part]), head, pool)
    # Backward pass of the RMS norm.
    grad_vectors = (grad_normed - normed * (grad_normed * normed).mean(dim=1, keepdim=True)) * inverse_rms
    grad_embedding = torch.zeros_like(embedding).index_copy_(0, ids, grad_vectors)
    return {"embedding": grad_embedding, "head": grad_head}


def _in_halves(work: Callable[[slice], object], rows: Tensor, pool: ThreadPoolExecutor) -> None:
    """Call ``work`` on all rows, in two parallel halves if torch has only one CPU thread.

    The second thread uses the core of a rank that is waiting for this one. Giving torch more threads instead
    would split the sums too, and so change their rounding.
    """
    if not rows.is_cpu or torch.get_num_threads() > 1:
        work(slice(None))
        return
    other = pool.submit(work, slice(len(rows) // 2, None))
    work(slice(len(rows) // 2))
    other.result()


@torch.no_grad()
def load_bigrams(count: Callable[[], Bigrams], learner: Learner, *, num_steps: int, seed: int) -> None:
    """Overwrite the model's embedding and output layer with weights fitted to the bigrams.

    All ranks must call this. Rank 0 fits the weights and broadcasts them, because processors round
    differently.
    """
    model = learner.model.config
    everyone = learner.model.layout.everyone
    stacked = torch.empty(2, model.vocab_size, model.hidden_size, device=everyone.device)
    if everyone.rank == 0:
        fitted = fit_bigrams(
            count(), model.hidden_size, num_steps=num_steps, seed=seed, device=stacked.device
        )
        stacked.copy_(torch.stack(fitted))
        del fitted
    embedding, head = broadcast(stacked, everyone)
    full_weights = {
        "model.embed.weight": embedding / model.embedding_factor,
        "model.head.weight": head / model.output_factor,
    }
    # Copy this rank's shard of each of the two weights.
    for tensor in learner.checkpoint_tensors():
        if tensor.name in full_weights:
            extents = zip(tensor.placement.offset, tensor.values.shape, strict=True)
            shard = tuple(slice(start, start + size) for start, size in extents)
            tensor.values.copy_(full_weights[tensor.name][shard])
