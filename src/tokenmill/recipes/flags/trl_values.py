"""The values of TRL's options that have another name here, for flags and for ``tokenmill convert``."""

from collections.abc import Mapping

NO_CLIPPING = 1e30
"""A norm that no gradient reaches. It replaces a ``max_grad_norm`` of 0 or less, which turns clipping off."""
TRL_VALUES: Mapping[str, Mapping[str, str]] = {
    "optimizer": {
        "adamw_torch": "adamw",
        "adamw_torch_fused": "adamw",
        "paged_adamw_32bit": "adamw",
        "adamw_8bit": "adamw_8bit",
        "adamw_bnb_8bit": "adamw_8bit",
        "paged_adamw_8bit": "adamw_8bit",
        "rmsprop": "torch.optim.RMSprop",
        "sgd": "torch.optim.SGD",
    },
    "schedule": {
        "linear": "linear",
        "cosine": "cosine",
        "cosine_with_min_lr": "cosine",
        "constant": "constant",
        "constant_with_warmup": "constant",
        "inverse_sqrt": "inverse_sqrt",
    },
    "scale-rewards": {"true": "group", "false": "none"},
}
"""tokenmill's value for each of TRL's values, by the name of tokenmill's flag."""
NOT_PAGED = "The optimizer state is sharded over the GPUs instead of being paged to CPU memory."
