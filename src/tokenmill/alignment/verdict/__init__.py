"""The verdict at the end of a fine-tuning job, which says whether training helped and what it cost.

    held-out rows ─▶ scores: first, best and last measurement ─┐
    model ─▶ answers: share that is right, against chance ─────┼─▶ evidence ─▶ outcome ─▶ wording ─▶ summary
    model ─▶ probes: other rows' questions, general texts ─────┘

A *measurement* is the scores of the held-out rows at one step. A *probe* is an extra check that only the base
model and the final model get. ``assessor`` collects both for the training loop, and ``best`` saves the
weights of the best measurement.
"""
