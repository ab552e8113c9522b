"""Low-level helpers for the current process and its machine, which every other package may import.

- ``system``: everything that differs between Linux and macOS, such as cores, processes and memory.
- ``environment``: reads and sets environment variables.
- ``child_python``: builds the command line of a Python child process.
- ``child_process``: runs a child process that answers requests.
- ``installer``: builds the install command that an error suggests for a missing package.
- ``internals``: checks that the private names that tokenmill uses in other libraries exist.
- ``code_digests``: hashes loaded code, so that a later process can detect an edit.
- ``deferred``: regular expressions that are compiled on first use.
- ``quantities``: parses durations and sizes in the formats of ``sbatch``.
"""
