"""Compiled kernels that score a fastText classifier's labels, for ``fasttext_model``.

The output layer is a softmax, or a hierarchical softmax over a Huffman tree.

Joulin et al. 2016, "Bag of Tricks for Efficient Text Classification", arXiv 1607.01759, section 2.1.
"""

from typing import NamedTuple

import numpy as np

from tokenmill.base.jit import compiled, compiled_inner
from tokenmill.data.classifiers.fasttext_kernel import Doubles, Floats, Ints

_EPSILON = 1e-5  # fastText adds it before every logarithm


class FastTextOutput(NamedTuple):
    """The output layer, which maps a text's vector to the scores of L labels."""

    rows: Floats
    """The weights: [L, dim] for softmax, or [L - 1, dim] for the inner nodes of hierarchical softmax."""
    left: Ints
    """[2 L - 1]: the left child of each node, or -1 for a leaf. Leaves come first. Empty for softmax."""
    right: Ints
    """[2 L - 1]: the right child of each node."""


@compiled_inner
def _dot(rows: Floats, row: int, mean: Doubles) -> float:
    total = 0.0
    for column in range(len(mean)):
        total += rows[row, column] * mean[column]
    return total


@compiled
def _softmax(rows: Floats, mean: Doubles) -> tuple[Doubles, int]:
    """Return the softmax scores and the index of the best label.

    Written with loops, because array expressions take seconds to compile.
    """
    if len(rows) == 0:
        raise ValueError("the fastText model has no labels")
    scores = np.empty(len(rows), np.float64)
    highest = -np.inf
    for label in range(len(scores)):
        scores[label] = _dot(rows, label, mean)
        highest = max(highest, scores[label])
    total = 0.0
    for label in range(len(scores)):
        scores[label] = np.exp(scores[label] - highest)
        total += scores[label]
    best = 0
    for label in range(len(scores)):
        scores[label] = scores[label] / total + _EPSILON
        if scores[label] > scores[best]:
            best = label
    return scores, best


@compiled
def label_scores(output: FastTextOutput, mean: Doubles) -> Doubles:
    """Return each label's probability, plus fastText's epsilon, for a text's vector ``mean`` [dim]."""
    if len(output.left) == 0:
        return _softmax(output.rows, mean)[0]
    num_labels = (len(output.left) + 1) // 2
    log_probs = np.zeros(len(output.left), np.float64)
    for node in range(len(output.left) - 1, num_labels - 1, -1):  # from the root, which is last, downwards
        right_prob = 1.0 / (1.0 + np.exp(-_dot(output.rows, node - num_labels, mean)))
        log_probs[output.left[node]] = log_probs[node] + np.log(1.0 - right_prob + _EPSILON)
        log_probs[output.right[node]] = log_probs[node] + np.log(right_prob + _EPSILON)
    leaves = np.empty(num_labels, np.float64)
    for label in range(num_labels):
        leaves[label] = np.exp(log_probs[label])
    return leaves


@compiled
def best_label(output: FastTextOutput, mean: Doubles) -> tuple[int, float]:
    """Return the index and score of the best label for a text's vector ``mean`` [dim]."""
    if len(output.left) == 0:
        scores, label = _softmax(output.rows, mean)
        return label, float(scores[label])
    num_labels = (len(output.left) + 1) // 2
    # A stack of nodes with their log-probabilities, which starts with the root.
    nodes = np.empty(len(output.left), np.int64)
    log_probs = np.empty(len(output.left), np.float64)
    nodes[0] = len(output.left) - 1
    log_probs[0] = 0.0
    stack_size = 1
    best = -1
    best_log = -np.inf
    while stack_size > 0:  # depth first, pruning branches less likely than the best leaf
        stack_size -= 1
        node = nodes[stack_size]
        log_prob = log_probs[stack_size]
        if log_prob <= best_log:
            continue
        if node < num_labels:
            best = node
            best_log = log_prob
            continue
        right_prob = 1.0 / (1.0 + np.exp(-_dot(output.rows, node - num_labels, mean)))
        for turn in range(2):  # push the more probable child last, so that it is searched first
            goes_right = (turn == 1) == (right_prob > 0.5)
            nodes[stack_size] = output.right[node] if goes_right else output.left[node]
            log_probs[stack_size] = log_prob + np.log(
                (right_prob if goes_right else 1.0 - right_prob) + _EPSILON
            )
            stack_size += 1
    return best, float(np.exp(best_log))
