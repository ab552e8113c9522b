"""The decisions before the queue about a training that has started, and whose user changes something.

request     the options of ``resume``, and the entrance to the modules below
branches    which checkpoint ``resume`` continues, and what it prints or asks
obstacles   why a training cannot continue from a checkpoint
extension   the steps and the learning rates of a longer training
given       the comparison of a job with the checkpoint of ``--resume-from-checkpoint``
starts      the lines of ``run`` and ``plan`` on trainings that do not begin with step 1
stages      the flags of ``resume`` that fit finished trainings too
"""

__all__: list[str] = []
