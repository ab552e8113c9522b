"""Steps that ``run`` and ``plan`` take before and after a fine-tuning job.

``row_checks`` checks the job's rows early, and ``converted`` recognizes a chat model that a merge has
produced.
"""
