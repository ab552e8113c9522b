"""The decisions before the queue about a training that has begun, and whose user changes something.

branches    which checkpoint ``resume`` continues, and what it prints or asks
obstacles   why a training cannot continue from a checkpoint
extension   the steps and the learning rates of a longer training
given       the comparison of a job with the checkpoint of ``--resume-from-checkpoint``
starts      the way into ``given``, for the recipes that need it
"""

__all__: list[str] = []
