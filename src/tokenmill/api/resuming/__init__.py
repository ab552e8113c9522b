"""Decide how a training job continues when the user changes its options, before anything is queued.

function    ``tokenmill.resume``
loading     the stored run with the flags and overrides of ``resume``
edited_recipe  the edits of ``resume --recipe FILE``, joined with the run's earlier flags
request     the options of ``resume``, and the entry point to the other modules
branches    which checkpoint ``resume`` continues, and what it prints or asks
obstacles   the reasons why a training job cannot continue from a checkpoint
extension   the steps and the learning rates of a training job that is made longer
given       the comparison of a job with the checkpoint of ``--resume-from-checkpoint``
starts      the messages of ``run`` and ``plan`` about training jobs that do not start at step 1
stages      the flags of ``resume`` that also apply to finished training jobs
"""
