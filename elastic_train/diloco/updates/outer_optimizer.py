"""The outer optimizer, which turns the averaged pseudo-gradient into the next anchor.

``OuterOptimizer.step`` defines the step and runs on accelerators. In host memory ``outer_step`` runs its compiled copy,
``host_kernels.outer_step``, which must give the same bits: change both.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch

from elastic_train.config import DilocoConfig


@dataclass(frozen=True, kw_only=True)
class OuterOptimizer:
    """SGD with (Nesterov) momentum on the averaged pseudo-gradient. It is ``torch.optim.SGD`` up to rounding."""

    lr: float
    momentum: float
    nesterov: bool
    weight_decay: float
    warmup: int = 0
    """Syncs over which the momentum rises to its value."""

    @classmethod
    def of(cls, config: DilocoConfig, momentum_share: float = 1.0) -> OuterOptimizer:
        """Return the optimizer that ``diloco.outer_*`` describes, with that share of the momentum factor."""
        return cls(
            lr=config.outer_lr,
            momentum=config.outer_momentum * momentum_share,
            nesterov=config.outer_nesterov,
            weight_decay=config.outer_weight_decay,
            warmup=config.outer_warmup,
        )

    def after(self, syncs: int) -> OuterOptimizer:
        """Return the optimizer for the next step of a fragment that has been synced ``syncs`` times.

        The first pseudo-gradients are far larger than later ones, and full momentum would carry them on for long. So
        the number of steps that the momentum remembers, mu / (1 - mu), grows linearly during the warm-up.
        """
        if syncs + 1 >= self.warmup:
            return self
        remembered = self.momentum / (1 - self.momentum) * (syncs + 1) / self.warmup
        return replace(self, momentum=remembered / (1 + remembered))

    @torch.no_grad()
    def step(
        self,
        gradient: torch.Tensor,
        anchor: torch.Tensor,
        momentum: torch.Tensor,
        *,
        anchor_out: torch.Tensor,
        momentum_out: torch.Tensor,
    ) -> None:
        """Compute the candidate for the next outer step. Each product and each sum rounds by itself.

        With g = gradient + weight_decay * anchor and mu the momentum factor: m' = mu m + g and anchor' = anchor - lr x,
        where x is g + mu m' with Nesterov (as Sutskever and torch write it) and m' without.

        Args:
            gradient: the averaged pseudo-gradient (anchor minus parameters). Overwritten.
            anchor: only read.
            momentum: only read; zeros before the first step.
            anchor_out: receives anchor'. It may be ``gradient``, and shares no memory with the others.
            momentum_out: receives m'. Shares no memory with the others.

        All are flat float32 tensors of one size, on one device.
        """
        if self.weight_decay:
            gradient.add_(anchor * self.weight_decay)
        torch.mul(momentum, self.momentum, out=momentum_out)
        momentum_out.add_(gradient)
        direction = gradient.add_(momentum_out * self.momentum) if self.nesterov else momentum_out
        torch.sub(anchor, torch.mul(direction, self.lr, out=gradient), out=anchor_out)


PLAIN_MEAN = OuterOptimizer(lr=1.0, momentum=0.0, nesterov=False, weight_decay=0.0)
"""The outer step of buffers. No gradient moves them, and momentum would carry the experts' bias past its balance."""
