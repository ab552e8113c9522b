"""Judge the answers that a batch job has sampled, and select rows for fine-tuning from them.

    samples of a row ──judges──▶ scores ──▶ a row for each sample, with its score
                                    └──kept_rows──▶ the best answer for SFT, or a pair for DPO

``job`` is the entry. It is separate from the batch job, so another judge or selection reuses the samples.
"""
