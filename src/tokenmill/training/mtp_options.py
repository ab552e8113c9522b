"""The default and the check of ``mtp_weight``, an option of both pretraining and SFT.

Unlike ``mtp_loss``, this module does not import torch, so configs and plans can use it.
"""

from tokenmill.errors import ConfigError

MTP_WEIGHT = 0.1
"""Default weight of the loss of multi-token prediction, as in Megatron-LM and Nemotron 3."""


def check_mtp_weight(weight: float, depth: int) -> None:
    """Raise ConfigError if the weight of the MTP loss is set although no MTP layer is trained."""
    if weight != MTP_WEIGHT and not depth:
        raise ConfigError(
            "mtp_weight is set, but multi-token prediction is off",
            where="mtp_weight",
            expected="mtp_depth 1 or more",
            got=f"mtp_weight {weight:g} without MTP layers",
            fix="--mtp-depth 1",
        )
