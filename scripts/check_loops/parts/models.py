"""Parameters, buffers and losses.

The trait ``batchwise`` marks what a smaller batch would change, and ``reads_buffer`` a loss that depends on a buffer
which passes change.
"""

from scripts.check_loops.parts.part import Group, Part

PARAMETERS = Group(
    "parameters",
    (
        Part(
            "tied_weights",
            init="self.again = nn.Linear(8, 8)\nself.again.weight = self.second.weight",
            forward="hidden = hidden + self.again(hidden).tanh()",
            facts="held['is_tied'] = model.again.weight is model.second.weight",
        ),
        Part(
            "shared_module",
            init="self.blocks = nn.ModuleList([nn.Linear(8, 8)] * 2)",
            forward="for block in self.blocks:\n    hidden = hidden + block(hidden).tanh() / 2",
        ),
        Part("unused_head", init="self.unused = nn.Linear(8, 2)", values={"has_unused": True}),
        Part(
            "head_of_rare_samples",
            # FSDP needs the same gradients on all ranks.
            excludes=("fsdp",),
            init="self.rare = nn.Linear(8, 1)",
            losses="""
                if (is_rare := batch["index"] % 29 == 3).any():
                    losses = losses + is_rare * (self.rare(hidden)[:, 0] - 1).square()
            """,
            values={"has_unused": True},
        ),
        Part(
            "head_of_late_steps",
            init="self.late = nn.Linear(8, 1)",
            losses="if step > 8 and step % 3:\n    losses = losses + (self.late(hidden)[:, 0] - 1).square()",
            values={"has_unused": True},
        ),
        Part(
            "frozen_layer",
            init="self.frozen = nn.Linear(8, 8).requires_grad_(False)\nself.second.bias.requires_grad_(False)",
            forward="hidden = hidden + self.frozen(hidden)",
        ),
        # Its loss is apart, so that its coarse rounding does not widen the tolerance of all other parameters.
        Part(
            "bfloat16_layer",
            excludes=("fsdp",),
            init="self.coarse = nn.Linear(5, 4, dtype=torch.bfloat16)",
            losses="losses = losses + (self.coarse(x.bfloat16()).float() - 3 * x[:, :4] - 2).square().mean(1) / 8",
        ),
        Part(
            "float64_layer",
            0.5,
            excludes=("fsdp",),
            init="self.fine = nn.Linear(8, 8, dtype=torch.float64)",
            forward="hidden = hidden + self.fine(hidden.double()).tanh().float()",
        ),
        Part(
            "scalar_parameter",
            excludes=("fsdp",),
            init="self.gain = nn.Parameter(torch.tensor(1.0))",
            forward="hidden = hidden * self.gain",
        ),
        Part(
            "embedding",
            init="self.words = nn.Embedding(40, 8)",
            forward="hidden = hidden + self.words(batch['index'] % 40)",
        ),
        Part(
            "transposed_parameter",
            excludes=("fsdp", "adamw_fused"),
            init="self.turned = nn.Parameter(torch.randn(8, 5).t() / 4)",
            forward="hidden = hidden + x @ self.turned",
        ),
        Part(
            "weight_norm",
            0.5,
            init="self.normed = nn.utils.parametrizations.weight_norm(nn.Linear(8, 8))",
            forward="hidden = hidden + self.normed(hidden).tanh()",
        ),
    ),
    counts=(0, 1, 2, 3),
)

_BATCHWISE = ("batchwise",)
_READ = ("batchwise", "reads_buffer")

BUFFERS = Group(
    "buffers",
    (
        Part(
            "batch_norm",
            traits=_BATCHWISE,
            init="self.norm = nn.BatchNorm1d(8, eps=0.01)",
            forward="hidden = self.norm(hidden)",
        ),
        Part(
            "batch_norm_of_huge_and_tiny_columns",
            traits=_BATCHWISE,
            init="self.column_norm = nn.BatchNorm1d(5, momentum=0.6)\nself.columns = nn.Linear(5, 8)",
            forward="""
                columns = (x + 4) * torch.tensor([3e5, 1e9, 1.0, 1e-6, 1e-12])
                hidden = hidden + self.columns(self.column_norm(columns)).tanh()
            """,
        ),
        Part(
            "cumulative_batch_norm",
            0.5,
            traits=_BATCHWISE,
            excludes=("accumulation",),
            init="self.cumulative = nn.BatchNorm1d(5, momentum=None, affine=False)",
            forward="hidden = hidden + self.cumulative(x + 4)[:, :1] / 4",
        ),
        Part(
            "instance_norm",
            0.5,
            traits=_BATCHWISE,
            init="self.instance_norm = nn.InstanceNorm1d(2, eps=0.01, track_running_stats=True)",
            forward="hidden = hidden + self.instance_norm(hidden.view(-1, 2, 4)).flatten(1) / 4",
        ),
        Part(
            "queue_with_pointer",
            traits=_READ,
            init="""
                self.register_buffer("queue", torch.randn(50, 8))
                self.register_buffer("pointer", torch.zeros(1, dtype=torch.long))
            """,
            losses="""
                losses = losses + (hidden @ self.queue.clone().t() / 4).logsumexp(1) / 4
                if self.training:
                    self.queue[(self.pointer + torch.arange(len(x))) % 50] = hidden.detach()
                    self.pointer[0] = (self.pointer[0] + len(x)) % 50
            """,
        ),
        Part(
            "large_memory_bank",
            0.5,
            traits=_BATCHWISE,
            init="self.register_buffer('bank', torch.zeros(4000, 5))",
            forward="if self.training:\n    self.bank[batch['index'] * 31 + step] = x",
        ),
        Part(
            "running_maximum",
            traits=_BATCHWISE,
            init="self.register_buffer('largest', torch.full((8,), -math.inf))",
            forward="if self.training:\n    self.largest.copy_(torch.maximum(self.largest, hidden.detach().amax(0)))",
        ),
        Part(
            "counters",
            traits=_BATCHWISE,
            init="""
                self.register_buffer("calls", torch.tensor(2**60))
                self.register_buffer("rows", torch.tensor(0.0))
                self.register_buffer("is_seen", torch.zeros(400, dtype=torch.bool))
            """,
            forward="""
                if self.training:
                    self.calls += 1
                    self.rows += len(x)
                    self.is_seen[batch["index"] + step] = True
            """,
        ),
        Part(
            "large_constant",
            init="""
                self.register_buffer("table", torch.linspace(-1, 1, 400_000).view(-1, 8))
                self.register_buffer("mask", torch.full((4, 4), -math.inf).triu(1))
                self.register_buffer("angles", torch.arange(8.0).cos(), persistent=False)
            """,
            forward="hidden = hidden + self.table[batch['index'] * 300] * self.angles",
        ),
        Part(
            "shared_buffer",
            traits=_READ,
            init="""
                self.register_buffer("level", torch.ones(8))
                self.reader = nn.Module()
                self.reader.register_buffer("level", self.level)
            """,
            forward="""
                if self.training:
                    self.level.lerp_(1 + hidden.detach().abs().mean(0), 0.2)
                hidden = hidden / self.reader.level.clone()
            """,
            facts="held['is_buffer_shared'] = model.level is model.reader.level",
        ),
        Part(
            "buffer_replaced_in_forward",
            traits=_READ,
            init="self.register_buffer('center', torch.zeros(8))",
            forward="""
                if self.training:
                    self.center = 0.9 * self.center + 0.1 * hidden.detach().mean(0)
                hidden = hidden - self.center
            """,
        ),
        Part(
            "buffer_changed_by_script",
            init="""
                self.register_buffer("temperature", torch.tensor(2.0))
                self.register_buffer("phase", torch.tensor(0))
            """,
            forward="hidden = hidden / self.temperature.clone() + self.phase % 3 / 10",
            # A later stage may have another model, and a change to the earlier one would be in no state.
            stage="temperature = held['temperature'] = model.temperature",
            after_step="temperature.mul_(0.98)\nmodel.phase = model.phase + 1",
        ),
        Part(
            "buffers_of_other_types",
            0.5,
            traits=_BATCHWISE,
            init="""
                self.register_buffer("total", torch.full((5,), 1e12, dtype=torch.float64))
                self.register_buffer("last", torch.zeros(5, dtype=torch.bfloat16))
            """,
            forward="if self.training:\n    self.total += 1e9 * x.sum(0).double()\n    self.last.copy_(x[0])",
        ),
        Part(
            "changing_buffer_that_is_not_persistent",
            0.5,
            traits=_READ,
            init="self.register_buffer('warmth', torch.zeros(()), persistent=False)",
            forward="if self.training:\n    self.warmth += 0.02\nhidden = hidden * (1 + self.warmth)",
        ),
        Part(
            "spectral_norm",
            0.5,
            traits=_READ,
            init="self.spectral = nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8))",
            forward="hidden = hidden + self.spectral(hidden).tanh()",
        ),
    ),
    counts=(0, 1, 2, 3),
)

_CROSS_ENTROPY = "losses = nn.functional.cross_entropy(output, batch['y'], reduction='none')"
_SQUARES = "losses = (output - x[:, :3].sin()).square().mean(1)"

LOSSES = Group(
    "loss",
    (
        Part("cross_entropy", 2, losses=_CROSS_ENTROPY),
        Part("negative_loss", losses=f"{_SQUARES} - 50"),
        Part("loss_through_zero", losses=f"{_CROSS_ENTROPY} - step / 10"),
        Part("huge_loss", losses=_SQUARES, values={"scale": 1e7}),
        Part("tiny_loss", losses=_CROSS_ENTROPY, values={"scale": 1e-6}),
    ),
)

PASSES = Group(
    "passes",
    (
        Part(
            "dropped_backward",
            excludes=("overlap_backward", "two_ranks"),
            before_pass="sum(each.square().sum() for each in trained).backward()\nmodel.zero_grad()",
        ),
    ),
    counts=(0, 0, 0, 0, 0, 1),
)

WEIGHTS = Group(
    "weights",
    (
        Part("mean_loss", 4),
        Part("weighted_loss", values={"counts": "1 + batch['index'] % 5"}),
        Part("masked_loss", values={"counts": "(batch['index'] % 4 == 0).long()"}),
    ),
)
