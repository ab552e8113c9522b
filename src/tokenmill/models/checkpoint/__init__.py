"""The checkpoint format, which training writes and which evaluation and inference read.

- ``tensor_files`` writes and reads the tensors in any parallel layout, and documents the format.
- ``sources`` checks the files of an external model that a checkpoint refers to instead of copying.
- ``views`` presents a checkpoint with other tensors, without writing anything.
- ``index`` reads ``index.json``, which has the step, the model's config and the list of tensors.

Only ``tensor_files`` and ``views`` import torch, so planning and status commands can read an index without
it.
"""
