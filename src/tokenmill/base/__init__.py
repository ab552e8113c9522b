"""This process and its machine. Every other package may import these modules.

system         all that differs between Linux and macOS: cores, processes, memory, the network
environment    the environment variables of this process
child_python   the command line of a Python child process
installer      the command that installs a missing package, for the fix of an error
internals      checks of the private names of other libraries
code_digests   digests of loaded code, by which a later process notices an edit
deferred       regular expressions and dataclass methods that are compiled on first use
quantities     durations and sizes, written as for ``sbatch``
"""

__all__: list[str] = []
