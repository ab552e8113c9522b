"""From a step of a training to its samples, their documents and their losses; and the skipping of steps.

    step ──history──► sample indices ──corpus──► ids, documents ──losses──► the loss of each
           └ starts: what the trainer records    └ decoding: the tokenizer, from the jobs before

``lookup`` joins these for ``tokenmill samples``. Only ``losses`` imports torch. ``skipping`` has the options
``skip_steps`` and ``skip_samples``. ``cuts``, ``former`` and ``removed`` deal with ``tokenmill remove``.
``positions`` lets a stage continue each source where its checkpoint left it, and ``sources`` finds the
sources within an input.

>>> from tokenmill.training.samples.skipping import SkippedData
>>> SkippedData.parse({"skip_steps": "50,60-62"}).holds(61, range(480, 488))
True
"""

__all__: list[str] = []
