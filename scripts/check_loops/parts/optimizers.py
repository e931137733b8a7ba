"""Optimizers, schedules and clipping. ``SCALE`` is the size of the loss, and ``trained`` the stage's parameters."""

from scripts.check_loops.parts.part import Group, Part


def _optimizer(name: str, call: str, share: float = 1.0, *, top: str = "", excludes: tuple[str, ...] = ()) -> Part:
    return Part(name, share, excludes=excludes, top=top, stage=f"optimizers = [{call}]")


OPTIMIZERS = Group(
    "optimizer",
    (
        _optimizer("sgd", "optim.SGD(trained, 0.05 / SCALE)"),
        _optimizer("sgd_nesterov", "optim.SGD(trained, 0.01 / SCALE, 0.9, weight_decay=0.01 * SCALE, nesterov=True)"),
        _optimizer("sgd_dampened", "optim.SGD(trained, 0.02 / SCALE, 0.8, dampening=0.3, foreach=True)"),
        _optimizer("adam", "optim.Adam(trained, 0.01, weight_decay=0.01 * SCALE)"),
        _optimizer("amsgrad", "optim.Adam(trained, 0.01, betas=(0.8, 0.9), amsgrad=True, foreach=True)"),
        _optimizer("adamw", "optim.AdamW(trained, 0.01, weight_decay=0.1)", 2),
        _optimizer("adamw_fused", "optim.AdamW(trained, 0.01, fused=True)"),
        _optimizer("adamw_with_tensor_rate", "optim.AdamW(trained, torch.tensor(0.01))", excludes=("sets_rate",)),
        _optimizer(
            "adamw_groups",
            "optim.AdamW([{'params': trained[::2], 'weight_decay': 0}, {'params': trained[1::2], 'lr': 0.02}], 0.005)",
        ),
        _optimizer("adamax", "optim.Adamax(trained, 0.01)"),
        _optimizer("nadam", "optim.NAdam(trained, 0.01)"),
        _optimizer("radam", "optim.RAdam(trained, 0.02 / max(SCALE, 1))"),
        _optimizer("rmsprop", "optim.RMSprop(trained, 0.002, momentum=0.5, centered=True)"),
        _optimizer("adagrad", "optim.Adagrad(trained, 0.03, lr_decay=0.01, initial_accumulator_value=0.01 * SCALE**2)"),
        _optimizer("adadelta", "optim.Adadelta(trained, 1.0)"),
        _optimizer("asgd", "optim.ASGD(trained, 0.05 / SCALE, lambd=1e-3 * SCALE, t0=5)"),
        # It takes signs, so the coarse rounding of a gradient near zero would change a whole step.
        _optimizer("rprop", "optim.Rprop(trained, 0.002, step_sizes=(1e-4, 0.01))", excludes=("bfloat16_layer",)),
        _optimizer("adafactor", "optim.Adafactor(trained, 0.02)", excludes=("fsdp",)),
        _optimizer("two_optimizers", "optim.SGD(trained[::2], 0.02 / SCALE, 0.8), optim.Adam(trained[1::2], 0.01)"),
        # It rounds to bfloat16. So its matrix has a loss apart, as that of ``bfloat16_layer`` has.
        Part(
            "muon",
            excludes=("fsdp",),
            init="self.matrix = nn.Parameter(torch.randn(5, 3) / 4)",
            losses="losses = losses + (x @ self.matrix - 3 * x[:, :3]).square().mean(1) / 8",
            stage="""
                others = [parameter for parameter in trained if parameter is not model.matrix]
                optimizers = [optim.AdamW(others, 0.01), optim.Muon([model.matrix], 0.02)]
            """,
        ),
        _optimizer(
            "own_optimizer",
            "Momentum(trained, {'lr': 0.02 / SCALE})",
            top="""
                class Momentum(optim.Optimizer):
                    @torch.no_grad()
                    def step(self, closure=None):
                        for group in self.param_groups:
                            for parameter in (each for each in group["params"] if each.grad is not None):
                                own = self.state[parameter]
                                own["count"] = own.get("count", 0) + 1
                                own["mean"] = 0.8 * own.get("mean", 0) + 0.2 * parameter.grad
                                parameter.sub_(own["mean"], alpha=float(group["lr"]) / (1 - 0.8 ** own["count"]))
            """,
        ),
        Part(
            "sparse_adam",
            0.2,
            excludes=("two_ranks", "clip_norm", "hooks"),
            init="self.sparse = nn.Embedding(40, 8, sparse=True)",
            forward="hidden = hidden + self.sparse(batch['index'] % 40)",
            stage="""
                others = [parameter for parameter in trained if parameter is not model.sparse.weight]
                optimizers = [optim.AdamW(others, 0.01), optim.SparseAdam([model.sparse.weight], 0.01)]
            """,
        ),
    ),
)


def _schedule(name: str, call: str, *, argument: str = "", traits: tuple[str, ...] = ()) -> Part:
    return Part(
        name,
        traits=traits,
        stage=f"optimizer = optimizers[0]\nschedule = state['schedule'] = {call}",
        after_step=f"schedule.step({argument})",
    )


_RATES = "[float(group['lr']) for group in optimizer.param_groups]"
_CYCLES = "cycle_momentum='betas' in optimizer.defaults"
_WARM_UP_AND_DECAY = "[rates.LinearLR(optimizer, 0.1, total_iters=6), rates.CosineAnnealingLR(optimizer, steps)]"

SCHEDULES = Group(
    "schedule",
    (
        Part("constant_rate", 2),
        _schedule("step_lr", "rates.StepLR(optimizer, 4, 0.8)"),
        _schedule("multi_step_lr", "rates.MultiStepLR(optimizer, [3, 9, 9, 20], 0.7)"),
        _schedule("exponential_lr", "rates.ExponentialLR(optimizer, 0.95)"),
        _schedule("polynomial_lr", "rates.PolynomialLR(optimizer, steps + 4, 2.0)"),
        _schedule("cosine_lr", "rates.CosineAnnealingLR(optimizer, steps)"),
        _schedule("warm_restarts", "rates.CosineAnnealingWarmRestarts(optimizer, 4, 2)"),
        _schedule("lambda_lr", "rates.LambdaLR(optimizer, lambda done: min(done / 5, 1))"),
        _schedule("multiplicative_lr", "rates.MultiplicativeLR(optimizer, lambda done: 1 - 0.2 / done)"),
        _schedule("one_cycle", f"rates.OneCycleLR(optimizer, {_RATES}, steps + 1, {_CYCLES})", traits=("sets_rate",)),
        _schedule("cyclic_lr", f"rates.CyclicLR(optimizer, 0.0, {_RATES}, 4, {_CYCLES})", traits=("sets_rate",)),
        _schedule("sequential_lr", f"rates.SequentialLR(optimizer, {_WARM_UP_AND_DECAY}, [6])"),
        _schedule("chained_lr", f"rates.ChainedScheduler({_WARM_UP_AND_DECAY})"),
        _schedule("swa_lr", f"optim.swa_utils.SWALR(optimizer, [rate / 4 for rate in {_RATES}], 12)"),
        _schedule("plateau", "rates.ReduceLROnPlateau(optimizer, factor=0.7, patience=2)", argument="abs(step - 5)"),
        Part(
            "rate_set_by_script",
            2,
            traits=("sets_rate",),
            stage="groups = [(group, group['lr']) for optimizer in optimizers for group in optimizer.param_groups]",
            before_pass="for group, peak in groups:\n    group['lr'] = peak * 8 / (8 + step)",
        ),
        Part(
            "schedule_by_epochs",
            2,
            needs=("dataset", "no_repeat"),
            excludes=("stage_with_same_optimizer",),
            stage="schedule = state['schedule'] = rates.ExponentialLR(optimizers[0], 0.9)",
            after_step="while schedule.last_epoch < epoch:\n    schedule.step()",
            values={"counts_epochs": True},
        ),
        Part(
            "rate_decayed_by_script",
            after_step="for group in optimizers[0].param_groups:\n    group['lr'] *= 0.96",
        ),
    ),
)

CLIPPING = Group(
    "clipping",
    (
        Part("no_clipping", 3),
        Part("clip_norm", 2, values={"clip": "0.4 * SCALE"}),
        Part(
            "hooks",
            excludes=("fsdp",),
            top="""
                def clip_values(optimizer, *_):
                    for group in optimizer.param_groups:
                        if parameters := [each for each in group["params"] if each.grad is not None]:
                            nn.utils.clip_grad_value_(parameters, 0.05 * SCALE)


                def prune(*_):
                    model.second.weight.data[0] = 0
            """,
            stage="optimizers[0].register_step_pre_hook(clip_values)\noptimizers[-1].register_step_post_hook(prune)",
        ),
    ),
)
