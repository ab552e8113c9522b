"""Train on a mixture of several environments in one run, including those of other libraries.

    members, and an adapter for each library ─▶ kinds ─▶ tasks

The job ``tasks`` writes the rows of all environments. Each row names the environment in which it is run.
"""
