"""Compare the members of a sweep over several seeds.

``groups`` averages over the seeds and picks the best group, using the t-test in ``significance``.
"""
