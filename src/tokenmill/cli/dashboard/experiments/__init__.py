"""The data behind the UI's table of experiments, which has a row for each trained model.

    a training job ────trained_models, option_names──► TrainedModel ──┐
                                                                      ├──score_index──► the scores of a row
    an evaluation job ─stored_scores─────────────────► StoredScores ──┘

A list may have thousands of runs, so these modules read only a few small files of each job, and only the end
of a curve. ``run_facts`` calls them, and the catalog caches the result until the run changes.
"""
