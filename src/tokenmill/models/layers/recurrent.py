"""The base class of Mamba-2 and Gated DeltaNet, which consist of short convolutions and a scan.

It implements the planner's estimates of ``Mixer`` from a few sizes, and does not import torch.
"""

from abc import ABC, abstractmethod

from tokenmill.models.layers.protocol import BuiltInMixer, ModelConfig


class RecurrentMixer(BuiltInMixer, ABC):
    """A mixer whose state and whose costs per token do not depend on the length of a sequence."""

    conv_size: int

    @property
    @abstractmethod
    def inner_size(self) -> int:
        """The total width of all heads together."""

    @property
    @abstractmethod
    def num_state_values(self) -> int:
        """Number of state values that a layer keeps per sequence."""

    @abstractmethod
    def num_matrix_parameters(self, hidden_size: int) -> int:
        """Count a layer's parameters in matrices that multiply each token."""

    @abstractmethod
    def num_parameters(self, hidden_size: int) -> int:
        """Count all parameters of a layer."""

    @abstractmethod
    def scan_flops(self) -> float:
        """Count the operations of the recurrence per trained token, forward and backward."""

    @property
    def min_chunk_len(self) -> int:
        """The fewest consecutive tokens that a context parallel rank must have: the kernel size.

        The convolution of a chunk reads earlier positions only from the chunk just before it.
        """
        return self.conv_size

    def count_parameters(self, config: ModelConfig, layer: int) -> int:
        """Count the parameters of the unsharded layer."""
        return self.num_parameters(config.hidden_size)

    def count_active(self, config: ModelConfig, layer: int) -> int:
        """Count the parameters that multiply each token, which are the weights of the projections."""
        return self.num_matrix_parameters(config.hidden_size)

    def other_flops(self, config: ModelConfig, layer: int, seq_len: int) -> float:
        """Count the FLOPs of the recurrence."""
        return self.scan_flops()

    def activation_width(self, config: ModelConfig) -> int:
        """Return the total width of all heads together."""
        return self.inner_size

    def state_values(self, config: ModelConfig, seq_len: int) -> int:
        """Count the values of a sequence's state, which does not grow."""
        return self.num_state_values
