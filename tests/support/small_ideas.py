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
