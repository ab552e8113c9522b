"""A neural network with one hidden layer that scores the blocks of a page.

It complements the decision trees, because on unfamiliar sites the two make different mistakes.

Its weights are stored as text with one line per hidden unit: the input weights, the bias, and the output
weight. Unlike BLAS, the kernel adds in a fixed order, so that every machine keeps the same blocks.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_lean
from tokenmill.data.extraction.fast.features import ENDING, GROUP_COLUMNS, NUM_ENDINGS, TAG, Floats
from tokenmill.data.extraction.fast.names import TAGS
from tokenmill.data.extraction.fast.page_features import SHARE_COLUMNS

_NUM_TAGS = TAGS.index("br")
"""Number of tags that are one-hot encoded: the root, and the tags that can hold a block."""


class BlockNetwork(NamedTuple):
    """Weights for I inputs and H hidden units."""

    weights: Floats
    """[I, H]: the weights from the inputs to the hidden units."""
    biases: Floats
    output: Floats


def read_network(text: str) -> BlockNetwork:
    """Parse a network from its stored text."""
    columns = np.ascontiguousarray(np.loadtxt(text.splitlines(), np.float32, ndmin=2).T)
    return BlockNetwork(columns[:-2], columns[-2], columns[-1])


def network_inputs(features: Floats) -> Floats:
    """Convert features to the network's inputs, of shape [blocks, I].

    The inputs are the features on a roughly logarithmic scale, a flag for each group that is present, and the
    one-hot tag and ending.
    """
    columns = range(features.shape[1])
    presence_columns = np.array([*columns[GROUP_COLUMNS], *columns[SHARE_COLUMNS]])
    inputs = np.empty(
        (len(features), len(columns) + len(presence_columns) + _NUM_TAGS + NUM_ENDINGS), np.float32
    )
    _fill_inputs(np.ascontiguousarray(features, np.float32), presence_columns, inputs)
    return inputs


@compiled_lean
def _fill_inputs(features: Floats, flagged: npt.NDArray[np.int64], inputs: Floats) -> None:
    one = np.float32(1)
    num_columns = features.shape[1]
    for index in range(len(features)):
        row = features[index]
        scaled = inputs[index]
        for column in range(num_columns):
            # The 8th root approximates a logarithm, and unlike one it gives the same bits on every machine.
            root = np.sqrt(np.sqrt(np.sqrt(one + abs(row[column]))))
            scaled[column] = np.copysign(np.float32(8) * (root - one), row[column])
        flags = scaled[num_columns:]
        # These columns are negative if the block has no enclosing element of the group.
        for offset in range(len(flagged)):
            flags[offset] = row[flagged[offset]] >= 0
        for tag in range(_NUM_TAGS):
            flags[len(flagged) + tag] = row[TAG] == tag
        for ending in range(NUM_ENDINGS):
            flags[len(flagged) + _NUM_TAGS + ending] = row[ENDING] == ending


def network_scores(network: BlockNetwork, features: Floats) -> Floats:
    """Return the log odds that each block is main text, given its row of features."""
    scores = np.zeros(len(features), np.float32)
    inputs = network_inputs(features)
    _score(network, inputs, np.empty_like(network.biases), np.empty(inputs.shape[1], np.uint32), scores)
    return scores


@compiled_lean
def _score(
    network: BlockNetwork, inputs: Floats, hidden: Floats, used: npt.NDArray[np.uint32], scores: Floats
) -> None:
    """Compute each block's score. ``hidden`` and ``used`` are scratch arrays."""
    weights = network.weights
    for index in range(len(inputs)):
        row = inputs[index]
        # List the inputs that are not 0, without a branch: half of them are 0, so it would be mispredicted.
        num_nonzero = 0
        for column in range(len(row)):
            used[num_nonzero] = column
            num_nonzero += row[column] != 0
        for unit in range(len(hidden)):
            hidden[unit] = network.biases[unit]
        for place in range(0, num_nonzero - 3, 4):  # four at a time, so that the sums are stored less often
            a, b, c, d = used[place], used[place + 1], used[place + 2], used[place + 3]
            value_a, value_b, value_c, value_d = row[a], row[b], row[c], row[d]
            for unit in range(len(hidden)):
                total = hidden[unit] + value_a * weights[a, unit] + value_b * weights[b, unit]
                hidden[unit] = total + value_c * weights[c, unit] + value_d * weights[d, unit]
        for place in range(num_nonzero - num_nonzero % 4, num_nonzero):
            value = row[used[place]]
            input_weights = weights[used[place]]
            for unit in range(len(hidden)):
                hidden[unit] += value * input_weights[unit]
        score = np.float32(0)
        for unit in range(len(hidden)):
            score += network.output[unit] * max(hidden[unit], np.float32(0))
        scores[index] = score
