"""The requests ``scale``, ``set`` and ``checkpoint``. Each is refused at once, or logs one ``request_ended`` later."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from elastic_train.config import ConfigError, EnvironmentProblem
from elastic_train.config.checks import no_room_notes
from elastic_train.config.derived import learning_rate, tokens_of_step
from elastic_train.config.engines import engines_text
from elastic_train.config.length import EPOCHS, STEPS
from elastic_train.config.live import LATER_INTERVALS, SYNC_EVERY, settings_text, with_settings
from elastic_train.config.mixture import source_names, training_sources
from elastic_train.data.owners import uneven_notes
from elastic_train.data.sources import reweighted
from elastic_train.diloco.gradients.shares import BatchShape
from elastic_train.events import Record
from elastic_train.futures import from_storage, loop_time
from elastic_train.orchestrator import control_events, visible_devices
from elastic_train.orchestrator.control_socket import Reply, Request
from elastic_train.orchestrator.requested_settings import requested_settings
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.run_length import Reached, length_of, source_sizes
from elastic_train.orchestrator.saves import RequestedSave
from elastic_train.orchestrator.scheduler.ssh import SshScheduler
from elastic_train.orchestrator.slots import SlotSet
from elastic_train.run_state.state import RunState

logger = logging.getLogger(__name__)

_POLL_S = 0.1
_REPLY_S = 25.0
"""How long a request waits for the run's start and the data's size. It must not take effect after its sender's wait."""


class _Outcome(NamedTuple):
    ok: bool
    text: str
    path: str | None = None


class _Pending(NamedTuple):
    name: str
    poll: Callable[[], _Outcome | None]


class Requests:
    """Checks the requests, makes changes of them, and follows each to its end."""

    def __init__(self, run: RunContext, slots: SlotSet, run_state: RunState) -> None:
        self._run = run
        self._slots = slots
        self._run_state = run_state
        self._count = 0
        self._pending: dict[int, _Pending] = {}
        self._has_pending = asyncio.Event()
        self._saves: list[RequestedSave] = []
        run.log.subscribe(self._on_event)

    async def answer(self, request: Request) -> Reply:
        """Begin to carry a request out. The reply has the ``number`` of its events."""
        deadline = loop_time() + _REPLY_S
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._slots.has_started.wait(), _REPLY_S)
        try:
            self._check_live()
            match request["op"]:
                case "scale":
                    return self._scale(request["replicas"])
                case "set":
                    return await self._set(request["values"], request["weights"], deadline)
                case _:
                    return self._checkpoint()
        except (ConfigError, EnvironmentProblem) as refusal:
            return {"ok": False, "text": str(refusal)}

    async def keep_following(self) -> None:
        """Log the end of each request, until it is cancelled."""
        while await self._has_pending.wait():
            try:
                self._poll()
            except Exception:
                logger.exception("following the requests failed, and is tried again")
            await asyncio.sleep(_POLL_S)

    def finish(self) -> None:
        """End the requests that are left at the end of the run."""
        self._poll()
        for number in list(self._pending):
            self._end(number, _Outcome(False, "the run has ended before the request was carried out"))

    def _check_live(self) -> None:
        diloco = self._run.config.diloco
        if not diloco.traits.uses_registry:
            engines = engines_text(lambda traits: traits.uses_registry)
            raise ConfigError(f'a run with diloco.engine = "{diloco.engine}" cannot change: that takes {engines}')
        if not self._slots.has_started.is_set():
            raise EnvironmentProblem("the run has not started its replicas yet: try again in a moment")
        if self._run.run_attempt.is_halted and not self._run.draining:
            raise EnvironmentProblem("the script has left its loop: ask again if it comes to another")
        if self._slots.is_ending or not self._slots.tasks:
            raise EnvironmentProblem("the run is ending, and takes no more changes: make them at a resume")

    def _accept(self, name: str, asked: str, answer: str, poll: Callable[[], _Outcome | None]) -> Reply:
        self._count += 1
        self._run.log.emit("control", request=name, number=self._count, text=asked)
        self._pending[self._count] = _Pending(name, poll)
        self._has_pending.set()
        return {"ok": True, "text": answer, "number": self._count}

    def _poll(self) -> None:
        for number, pending in list(self._pending.items()):
            if (outcome := pending.poll()) is not None:
                self._end(number, outcome)
        if not self._pending:
            self._has_pending.clear()
            self._saves.clear()

    def _end(self, number: int, outcome: _Outcome) -> None:
        self._run.log.emit("request_ended", request=self._pending.pop(number).name, number=number, **outcome._asdict())

    def _on_event(self, record: Record) -> None:
        for save in self._saves:
            save.on_event(control_events.control_event(record))

    # -- scale -------------------------------------------------------------------------------------------------------

    def _scale(self, replicas: int) -> Reply:
        run, slots, asked = self._run, self._slots, f"{replicas} replica{'s' * (replicas != 1)}"
        if type(replicas) is not int:
            raise ConfigError(f"the number of replicas must be an integer, not {replicas!r:.80}")
        self._check_size(replicas)
        self._poll()
        for number in [number for number, pending in self._pending.items() if pending.name == "scale"]:
            self._end(number, _Outcome(False, f"a request for {asked} has replaced the one before"))
        before, size, change = len(slots.staying), run.changes.wanted.orchestrator.replicas, 0

        def poll() -> _Outcome | None:
            revision, staying = run.changes.committed.revision, slots.staying
            is_joining = any(not slot.has_trained or slot.slot not in revision.replicas for slot in staying)
            if slots.is_changing or is_joining or revision.number < change or slots.is_ending:
                return None
            if len(staying) < replicas:
                return _Outcome(False, f"the run has {len(staying)} of {asked}: the others were given up")
            return _Outcome(True, f"the run has {asked}")

        lines = [f"the run goes from {before} to {asked}" if before != replicas else f"the run keeps its {asked}"]
        if isinstance(run.scheduler, SshScheduler) and (lacking := replicas - before - run.scheduler.free_replicas) > 0:
            lines.append(f"the hosts have no room for {lacking} of them: name more after `elastic-train hosts --add`")
        reply = self._accept("scale", asked, "\n".join([*lines, *self._size_notes(size, replicas)]), poll)
        change = slots.scale(replicas)
        return reply

    def _check_size(self, replicas: int) -> None:
        config = self._run.config
        orchestrator, ranks = config.orchestrator, config.data_parallel_degree
        if replicas < (fewest := config.lighthouse.min_replicas):
            raise ConfigError(f"the run needs lighthouse.min_replicas = {fewest}: to end it, use `elastic-train stop`")
        if replicas > (most := self._run.history.most_replicas(config)):
            raise ConfigError(
                f"the run has room for {most} replicas: for more, stop it and resume with --orchestrator.max_replicas"
            )
        if (shards := self._shards()) is not None and replicas * ranks > shards:
            raise ConfigError(
                f"the run's data has {shards} shards (training.dataloader.virtual_shards), and each data-parallel rank "
                f"needs one: that is enough for {shards // ranks} replicas"
            )
        if config.scheduler.is_on_this_machine:
            accelerators = visible_devices.find(os.environ)
            if not accelerators.suffice_for(replicas * orchestrator.procs_per_replica):
                most = (count := len(accelerators.ids)) // orchestrator.procs_per_replica
                raise EnvironmentProblem(f"this machine has {count} GPUs: that is enough for {most} replicas")

    def _shards(self) -> int | None:
        """Return the fewest shards of a source; None if more replicas need no more of them."""
        config, data = self._run.changes.wanted, self._run.data
        if config.diloco.keeps_batch_after(config.training.steps - 1):
            return None
        usual = config.training.dataloader.virtual_shards
        return usual if data is None else min(source.shards or usual for source in data.training)

    def _size_notes(self, size: int, replicas: int) -> Iterator[str]:
        """Yield what a user may not expect of going from ``size`` planned replicas to another number."""
        config, step = self._run.changes.wanted, self._run_state.inner_step
        if replicas == size:
            return
        yield from no_room_notes(config, replicas)
        if (shards := self._shards()) is None:
            training, first = config.training, self._run.config.orchestrator.replicas
            passes = tokens_of_step(config) // (
                training.local_batch_size * training.seq_len * config.data_parallel_degree
            )
            rows = 1 if config.parallelism.pipeline_parallel_degree > 1 else training.local_batch_size
            whole = BatchShape(replicas=first, passes=passes, pass_tokens=rows)
            before, after = (whole.split_for(count, rows).largest_share(count) for count in (size, replicas))
            gain = "as before, so the speed stays" if after == before else f"in place of {before:.0%}"
            yield f"each step keeps its batch: the busiest replica trains {after:.0%} of it {gain}"
            return
        left = config.training.steps - step
        yield (
            f"a step then trains {replicas / size:.3g} times the tokens, and the run keeps its {config.training.steps} "
            f"steps: `elastic-train set --{STEPS} {step + max(1, round(left * size / replicas))}` would keep its tokens"
        )
        yield from uneven_notes(shards, replicas * config.data_parallel_degree)

    # -- set ---------------------------------------------------------------------------------------------------------

    async def _set(self, values: dict[str, str], weights: dict[str, str], deadline: float) -> Reply:
        run, changes = self._run, self._run.changes
        settings = requested_settings(changes.wanted, values, weights, self._run_state.inner_step)
        values = {key.replace("-", "_"): text for key, text in values.items()}
        if EPOCHS in settings:
            try:
                async with asyncio.timeout_at(deadline):
                    steps = await self._count_steps(settings.pop(EPOCHS), settings)
            except TimeoutError:
                raise EnvironmentProblem(
                    f"{EPOCHS} needs the size of the data, which was not found in time: ask again, or set {STEPS}"
                ) from None
            self._check_live()
            others = {key: text for key, text in values.items() if key != EPOCHS}
            settings = requested_settings(
                changes.wanted, others | {STEPS: str(steps)}, weights, self._run_state.inner_step
            )
        named = [key for key in settings if key != LATER_INTERVALS or settings[key] or key in values]
        asked = settings_text(with_settings(changes.wanted, settings), named)
        before, change, stage = changes.wanted, changes.set(settings), run.run_attempt.stage

        def poll() -> _Outcome | None:
            live = run.changes.committed
            if STEPS in settings and run.run_attempt.stage is not stage:
                return _Outcome(False, f"stage {stage.number} has ended before {STEPS} could move its end")
            if live.revision.number < change:
                return None
            step = live.schedule.start(live.revision.outer_step)
            text = f"from step {step + 1} on the run has {settings_text(live.config, named)}"
            if (
                SYNC_EVERY in settings
                and (planned := live.schedule.sync_every_at(step)) != live.config.diloco.sync_every
            ):
                text += f", but {LATER_INTERVALS} has replaced that interval by {planned} meanwhile"
            old_lr, new_lr = learning_rate(before, step + 1), learning_rate(live.config, step + 1)
            if settings.keys() & {"optimizer.lr", STEPS} and old_lr != new_lr and not before.job.script:
                text += f"; that step's learning rate is {new_lr:.3g} instead of {old_lr:.3g}"
            return _Outcome(True, text)

        return self._accept("set", asked, f"the run takes {asked} at its next sync", poll)

    async def _count_steps(self, epochs: float, settings: dict[str, Any]) -> int:
        """Return the step by which the run has made so many epochs with its present replicas."""
        run, run_state = self._run, self._run_state
        wanted = with_settings(run.changes.wanted, settings)
        sources = training_sources(wanted)
        data = run.data and replace(run.data, training=reweighted(run.data.training, sources))
        sizes = await from_storage(source_sizes, wanted, data)
        # A source that has lost its weight is no part of an epoch.
        named = zip(source_names(wanted), sources.values(), strict=True)
        unread = {name for name, source in named if not any(weight for _, weight in source.weights)}
        other_tokens = sum(use.tokens or 0 for use in run_state.learning.sources if use.name in unread)
        done = Reached(run_state.committed_step, run_state.tokens_in_model - other_tokens)
        is_constant = run.config.diloco.keeps_batch_after(done.step)
        steps = length_of(run.config if is_constant else run.changes.wanted, epochs, sizes, done).steps
        assert steps is not None
        return steps

    # -- checkpoint --------------------------------------------------------------------------------------------------

    def _checkpoint(self) -> Reply:
        self._saves.append(save := RequestedSave(self._run))

        def poll() -> _Outcome | None:
            if isinstance(saved := save.poll(), control_events.CheckpointSaved):
                return _Outcome(True, f"the checkpoint of step {saved.inner_step} is in {saved.path}", saved.path)
            return None if saved is None else _Outcome(False, saved)

        return self._accept("checkpoint", "a checkpoint", "the run writes a checkpoint at its next sync", poll)
