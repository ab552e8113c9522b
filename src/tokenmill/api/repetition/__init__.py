"""Information that the commands ``record`` and ``repeat`` need beyond a run's record.

``changed_trainings`` finds the training jobs that the run's last command does not fully describe. ``options``
saves the arguments of a *repetition*, which is a run that ``repeat`` started.
"""
