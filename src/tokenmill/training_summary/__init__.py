"""The facts for the EU's public summary of training content, counted from what a model's trainings have read.

    model ─lineage─► trainings ─samples─► tokens of each document of a shard ─attribution─► id, file, URL
                         └ tuning: examples              └ removals                             │
    markdown ◄─ facts ◄─ tally ◄─ metadata: language, date, opt-outs, from the documents ◄──────┘
                  └ datasets, measures: the jobs before the tokens, and their filters

No token is read, and no job's folder is written. ``steps`` has the parts that run as jobs.

>>> from tokenmill.training_summary.facts import count_listed_domains
>>> count_listed_domains(50_000, is_sme=False), count_listed_domains(50_000, is_sme=True)
(5000, 1000)
"""

__all__: list[str] = []
