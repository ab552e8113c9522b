"""``tokenmill doctor``: a short gang that checks a cluster, and the diagnosis of what its ranks recorded.

    gang_size ──► job ──► rank ──► node_checks, kernel_checks, library_checks, link_checks, model_checks
              (config)      │      (timing, pairs; workloads has the models and layouts)
                            ▼
                         journal   one file per rank, rewritten at every check: it outlives a hang
                            ▼
                        evidence ──► diagnosis (findings, hardware) ──► tables, page

The package ``recipe`` adds a gang for each job of a user's recipe.
Only ``rank`` and what it calls import torch, so the diagnosis runs on a login node.

>>> from tokenmill.doctor.findings import slower_than_peers
>>> slower_than_peers({0: 700.0, 1: 690.0, 2: 350.0, 3: 710.0}, 0.85)
{2: 0.5}
"""

__all__: list[str] = []
