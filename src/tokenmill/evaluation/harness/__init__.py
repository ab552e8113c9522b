"""Run tasks of lm-evaluation-harness (lm-eval) on tokenmill's executors.

lm-eval builds the requests and scores the answers, and tokenmill's engine answers the requests in between:

    submitting machine            job, in shards                job
    lm-eval ──prepare──▶ requests ──answering──▶ answers ──grading, by lm-eval──▶ details, results

The modules:

    config     the options
    catalog    names of lm-eval's tasks, groups and tags
    prepare    has lm-eval write its requests to a cached folder; only this step needs a network
    folder     reads and writes the files of that folder
    stored     lm-eval's tasks without their data sets, so that a job can restore them
    jobs       the two entries, and the jobs that a recipe gets
    answering  computes log-likelihoods and generates texts for the requests
    grading    has lm-eval score the answers, and converts the scores to tokenmill's formats
    execution  sends generated programs to the sandbox
    model      tokenmill as an lm-eval model, which ``python -m tokenmill.evaluation.harness`` registers
"""
