"""The verdict with which a tuning ends: did it help, and what did it cost?

    held-out rows ─▶ scores ─▶ history: first, best and last measurement ─┐
    model ─▶ probes: answers, other rows' questions, general texts ───────┴─▶ wording ─▶ report, checkpoint

``assessor`` drives them for the loop, and ``best`` keeps the weights of the best measurement.
"""

__all__: list[str] = []
