"""The MPI backend, selected with ``--executor mpi``.

``executor`` runs in the driver and starts the ranks with a command that ``start`` builds. ``rank`` is the
main program of each rank, and ``world`` implements the collectives.
"""
