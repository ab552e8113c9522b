"""The names that tokenmill's own classes have in the digests of users' objects.

``tokenmill.map`` finds its stored results by a digest of the function and the items, which includes the
module of each class that they use. So when a class of the manual moves, add it here with the module that it
had. Its old module must also still export it, since stored pickles name that module.
"""

_DIGESTED_MODULES = {
    ("tokenmill.executors.capabilities", "ChoosesNodes"): "tokenmill.executors.launch",
    ("tokenmill.executors.capabilities", "Scheduler"): "tokenmill.executors.launch",
    ("tokenmill.executors.capabilities", "SharesGpus"): "tokenmill.executors.launch",
}
"""The module that each class has in digests, by its current module and its name."""


def name_in_digests(module: str, name: str) -> tuple[str, str]:
    """Return the module and the name that represent a class, a function or a variable in a digest."""
    return _DIGESTED_MODULES.get((module, name), module), name
