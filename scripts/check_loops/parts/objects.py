"""What a script keeps beside its model, and what it does at its exit.

The results have all of ``state``. They also have ``held``: the script's own names for those objects and their insides.
A load that replaces an object leaves such a name behind.
"""

from scripts.check_loops.parts.part import Group, Part

AVERAGES = Group(
    "average",
    (
        Part("no_average", 3),
        Part(
            "ema_module",
            excludes=("fsdp",),
            built="ema = held['ema'] = state['ema'] = copy.deepcopy(model).requires_grad_(False)",
            after_step="""
                for mean, parameter in zip(ema.parameters(), model.parameters()):
                    mean.lerp_(parameter.detach(), 0.1)
                for copied, buffer in zip(ema.buffers(), model.buffers()):
                    copied.copy_(buffer)
            """,
        ),
        Part(
            "averaged_model",
            excludes=("fsdp",),
            built="swa = held['swa'] = state['swa'] = optim.swa_utils.AveragedModel(model)",
            after_step="swa.update_parameters(model)",
        ),
        Part(
            "ema_as_state_dict",
            excludes=("fsdp",),
            built="ema = held['ema'] = copy.deepcopy(model).requires_grad_(False)\nstate['ema'] = ema.state_dict()",
            after_step="""
                for mean, parameter in zip(ema.parameters(), model.parameters()):
                    mean.lerp_(parameter.detach(), 0.1)
            """,
        ),
        Part(
            "ema_as_list",
            built="""
                shadows = held["shadows"] = [parameter.detach().clone() for parameter in model.parameters()]
                state["ema"] = {"shadows": shadows}
            """,
            after_step="""
                for shadow, parameter in zip(shadows, model.parameters()):
                    shadow.lerp_(parameter.detach(), 0.1)
            """,
        ),
        Part(
            "ema_outside_state",
            excludes=("fsdp",),
            built="swa = held['swa'] = optim.swa_utils.AveragedModel(model)",
            after_step="if step > 5:\n    swa.update_parameters(model)",
        ),
        Part(
            "own_ema_outside_state",
            top="""
                class Average:
                    def __init__(self, model):
                        self.updates = 0
                        self.shadows = {name: each.detach().clone() for name, each in model.named_parameters()}

                    def update(self, model):
                        self.updates += 1
                        weights, share = dict(model.named_parameters()), 2 / (2 + self.updates)
                        self.shadows = {at: self.shadows[at].lerp(weights[at].detach(), share) for at in weights}
            """,
            built="average = Average(model)",
            after_step="average.update(model)",
            facts="held['average'] = vars(average)",
        ),
        Part(
            "ema_teacher",
            excludes=("fsdp",),
            built="teacher = held['teacher'] = state['teacher'] = copy.deepcopy(model.first).requires_grad_(False)",
            losses="losses = losses + (self.first(x) - teacher(x)).square().mean(1)",
            after_step="""
                for mean, parameter in zip(teacher.parameters(), model.first.parameters()):
                    mean.lerp_(parameter.detach(), 0.1)
            """,
        ),
    ),
)

STATE = Group(
    "state",
    (
        Part(
            "plain_values",
            built="""
                counts = {"steps": 0, "margin": 1.0, "phase": None, "seen": set()}
                held["counts"] = state["counts"] = counts
            """,
            losses="losses = losses + counts['margin'] * output.square().mean(1) / 10",
            after_step="""
                counts.update(steps=counts["steps"] + 1, margin=counts["margin"] * 0.9, phase=f"phase {step // 7}")
                counts["seen"].add(step % 11)
            """,
        ),
        Part(
            "count_outside_state",
            built="updates = 0",
            after_step="updates += 1\nif updates % 5 == 0:\n    model.head.weight.data.mul_(1 - 1 / (8 + updates))",
            facts="held['updates'] = updates",
        ),
        Part(
            "plateau_outside_state",
            top="""
                class Plateau:
                    lowest, waited = math.inf, 0

                    def has_come(self, score):
                        if score < self.lowest:
                            self.lowest, self.waited = score, 0
                            return False
                        self.waited += 1
                        return self.waited % 4 == 0
            """,
            built="plateau = Plateau()",
            after_step="if plateau.has_come(abs(step - 3)):\n    model.head.weight.data.mul_(0.875)",
            facts="held['plateau'] = vars(plateau)",
        ),
        Part(
            "history_outside_state",
            built="norms, picks = [], np.random.default_rng(0)",
            after_step="""
                model.head.weight.data.mul_(1 - picks.integers(2) / 16)
                norms.append((step, whole(model.head.weight).norm()))
            """,
            facts="held['norms'] = norms",
        ),
        Part(
            "changes_that_the_source_hides",
            top="""
                class Meter:
                    total = 0

                    def add(self, value):
                        self.total += value
                        return self.total
            """,
            built="meters, made, add = {name: Meter() for name in 'ab'}, {}, Meter().add",
            after_step="""
                totals = meters["ab"[step % 2]].add(1), made.setdefault(step % 3, Meter()).add(1), *map(add, [1])
                model.head.weight.data.mul_(1 - 1 / (8 + sum(totals)))
            """,
            facts="held['totals'] = {str(name): each.total for name, each in (meters | made).items()}",
        ),
        Part(
            "block_that_sets_up_and_resets",
            built="period, in_period, window = -1, 0, None",
            before_pass="if step // 7 != period:\n    period, in_period, window = step // 7, 0, slice(8)",
            after_step="in_period += 1\nmodel.head.weight.data.mul_(1 - 1 / (window.stop + in_period))",
        ),
        Part(
            "growing_history",
            built="""
                history, by_step = held["history"] = [], {}
                state["log"] = {"history": history, "by_step": by_step}
            """,
            after_step="""
                history.append((step, whole(model.head.weight).square().sum().item()))
                if step % 4 == 0:
                    by_step[step] = whole(model.head.weight).clone()
            """,
        ),
        Part(
            "kept_and_left_over_weights",
            built="kept = held['kept'] = state['kept'] = {'weights': None}",
            after_step="""
                if step % 3 == 0:
                    left_over = {name: whole(each).clone() for name, each in model.named_parameters()}
                if step % 3 == 0 and step % 4 == 0:
                    kept["weights"] = copy.deepcopy(left_over)
            """,
        ),
        Part(
            "arrays_and_views",
            built="""
                visits, sums = held["arrays"] = np.zeros(7, dtype=np.int32), torch.zeros(2, 3, 8)
                first_sum = held["first_sum"] = sums[0]
                state["statistics"] = {"visits": visits, "inner": {"sums": sums}}
            """,
            after_step="visits[step % 7] += step\nfirst_sum += whole(model.head.weight)",
        ),
        Part(
            "weights_changed_by_hand",
            after_step="""
                for parameter in model.parameters():
                    if parameter.requires_grad:
                        parameter.data.mul_(1 + 2**-6).clamp_(-0.75, 0.75)
            """,
        ),
        Part(
            "own_class",
            top="""
                class Tracker:
                    def __init__(self):
                        self.count, self.mean = 0, None

                    def update(self, value):
                        self.count += 1
                        self.mean = value.clone() if self.mean is None else 0.8 * self.mean + 0.2 * value

                    def state_dict(self):
                        return {"count": self.count, "mean": self.mean}

                    def load_state_dict(self, state):
                        self.count, self.mean = state["count"], state["mean"]
            """,
            built="tracker = held['tracker'] = state['tracker'] = Tracker()",
            after_step="tracker.update(whole(model.head.weight))",
        ),
    ),
    counts=(0, 0, 1, 2),
)

EXIT_WORK = Group(
    "exit",
    (
        Part("exit_handler", end="atexit.register(save, OUT / 'at_exit.json', results)"),
        Part(
            "early_exit_handler",
            built="""
                notes = []
                atexit.register(lambda: notes and (OUT / "notes.txt").write_text(" ".join(notes)))
            """,
            end="notes.append('finished')",
        ),
        Part(
            "saving_thread",
            # It is still at work when the script's last line has run.
            end="threading.Timer(0.2, save, [OUT / 'by_thread.json', results]).start()",
        ),
        Part("file_left_open", end="report = open(OUT / 'report.txt', 'w')\nreport.write(f'trained {steps} steps')"),
    ),
    counts=(0, 0, 0, 1, 2),
)
