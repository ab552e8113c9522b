"""The checkpoint format, which training writes and which evaluation and inference read.

- ``tensor_files`` writes and reads the tensors in any parallel layout, and documents the format.
- ``sources`` checks the files of an external model that a checkpoint refers to instead of copying.
- ``adapted`` writes a checkpoint that stores only what LoRA has trained, and refers to a base for the rest.
- ``views`` presents a checkpoint with other tensors, without writing anything.
- ``index`` reads ``index.json``, which has the step, the model's config and the list of tensors.

Planning and status commands read an index without torch, which all modules here but ``sources`` import.
"""
