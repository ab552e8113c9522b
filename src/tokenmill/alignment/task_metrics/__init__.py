"""Evaluation metrics that a fine-tuning job measures on its current weights at each validation.

The flags ``--eval-data`` and ``--tasks`` fill the job's option ``task_metrics``. From it, ``tasks`` reads a
fixed sample of items for each evaluation task. ``measuring`` asks the model these questions and scores the
answers with the code of ``tokenmill evaluate``. The results are logged as ``evaluation/TASK/METRIC``, and
``keep_best`` may name one of these metrics.
"""
