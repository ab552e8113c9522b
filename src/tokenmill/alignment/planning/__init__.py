"""Predicts the memory of an alignment job, and chooses the options that its config leaves open.

    config ──► work ──┐                    ┌──► estimate, for ``tokenmill plan`` and ``run``
                      ├──► memory ──► fit ─┤
    inputs ──► origins┘                    └──► session, when the job starts

``fit.choose`` is a pure function, so the plan, all ranks and every attempt on the same GPUs agree. The
formulas of blocks and model states, and the rule for a GPU's usable memory, are those of
``training.planning``.
"""
