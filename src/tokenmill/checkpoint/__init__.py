"""The checkpoint format, which training writes, and which evaluation and inference read.

    tensor_files   writes and reads the tensors, in any parallel layout; it describes the format
    sources        checks the files of an external model that a checkpoint reads in place
    index          reads ``index.json``: the step, the model's config and the list of tensors

Only ``tensor_files`` imports torch, so plans and the run folder can read an index without it.
"""

__all__: list[str] = []
