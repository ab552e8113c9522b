"""The smoke test of a recipe: all its jobs, run on this machine at a tiny size.

    real recipe ──shrinking──▶ tiny recipe ──running──▶ run in a scratch folder ──▶ SmokeReport
                  sampling                   time_limit
                  tiny_models

``api.smoke_testing`` first applies the checks of a dry run to the real recipe, so that shrinking hides no
mistake, and then calls ``running.run_smoke_test``. Each config declares how it shrinks (see
``executors.planning.shrinking``).
"""
