"""A loss and a callback of a user, in a module that imports next to nothing."""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class SmallStates:
    def loss(self, outputs):
        return outputs.hidden.abs().mean(-1)


@dataclass(frozen=True, kw_only=True)
class Shrink:
    def after_step(self, step, state):
        step.edit_weights(lambda _name, values: values * 0.9, "embed")


@dataclass(frozen=True, kw_only=True)
class RecordInputs:
    """A loss of zero that appends each sequence that the model reads to a file."""

    path: str

    def loss(self, outputs):
        with open(self.path, "a") as file:
            file.writelines(f"{ids}\n" for ids in outputs.inputs.tolist())
        return outputs.hidden.sum(-1) * 0
