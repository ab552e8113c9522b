"""The verdict with which a tuning ends: did it help, and what did it cost?

    held-out rows ─▶ scores: first, best and last measurement ─┐
    model ─▶ answers ─▶ right ones, and chance ────────────────┼─▶ evidence ─▶ outcome ─▶ wording ─▶ summary
    model ─▶ probes: other rows' questions, general texts ─────┘

``assessor`` drives them for the loop, and ``best`` keeps the weights of the best measurement.
"""

__all__: list[str] = []
