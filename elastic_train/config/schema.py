"""``RunConfig``, the whole config of a run, and elastic_train's own sections."""

from __future__ import annotations

from typing import Literal

from elastic_train.config.diloco_schema import DilocoConfig
from elastic_train.config.legacy_schema import (
    ExperimentalConfig,
    FaultToleranceConfig,
    MemoryEstimationConfig,
)
from elastic_train.config.model.schema import ModelConfig
from elastic_train.config.quantize_schema import QuantizeConfig
from elastic_train.config.scheduler.schema import SchedulerConfig
from elastic_train.config.section import (
    Count,
    Fraction,
    Name,
    NonNegative,
    Port,
    Positive,
    PositiveInt,
    Strings,
    section,
)
from elastic_train.config.torchtitan_schema import (
    ActivationCheckpointConfig,
    CheckpointConfig,
    CommConfig,
    CompileConfig,
    DebugConfig,
    JobConfig,
    LRSchedulerConfig,
    MetricsConfig,
    OptimizerConfig,
    ParallelismConfig,
    ProfilingConfig,
    TrainingConfig,
    ValidationConfig,
)
from elastic_train.event_types import REPLICA_LIMIT

_ROOM_TO_GROW = 4
_KNOWN_DEATH_MS = 300
_KNOWN_DEATH_PER_REPLICA_MS = 20
"""The registry sends several heartbeats for each replica in that time. It grows, so that their total rate does not."""


@section
class OrchestratorConfig:
    """Number and size of the replicas, and timeouts at the start and end of a run."""

    replicas: PositiveInt = 2
    """Copies of the model that train independently and are averaged at each outer sync."""

    max_replicas: PositiveInt | None = None
    """The most replicas that `elastic-train scale` may ask for; unset: four times orchestrator.replicas. A new run
    splits its data into enough shards for them."""

    procs_per_replica: PositiveInt = 1
    """Processes (ranks) of one replica, one per accelerator. On a single host this is torchrun's nproc_per_node."""

    hosts_per_replica: PositiveInt = 1
    """Hosts (nodes) of one replica. Its ranks are spread over them evenly, in order."""

    start_timeout_s: Positive = 300.0
    """Timeout for replicas to get ready at the start. Late replicas keep starting, and then get their state from a
    peer. The wait repeats while fewer than lighthouse.min_replicas are ready and others have no hosts yet. A replica
    that gets its first hosts and data late has the full timeout from then on."""

    finish_timeout_s: Positive = 60.0
    """Timeout for the other replicas once the first has finished training. With validation.enable,
    recovery.evaluate_hang_timeout_s is added, as one of them may still be evaluating. A replica that has missed the
    last sync and has no evaluation to make gets at most diloco.grace_s, if that is set."""

    advertise_host: str = ""
    """Address at which other hosts reach this machine. Empty: loopback if all replicas are local; with ssh the address
    that routes to the first of scheduler.hosts; else that of its host name or default route."""

    tls: bool = True
    """Authenticate and encrypt the traffic between hosts by mutual TLS, with certificates that the run makes itself.
    Turn it off only in a closed network: any client that reaches a host can then run code there."""

    private_network: Literal["auto", "always", "never"] = "auto"
    """Give a run on one machine a network namespace, so that other users cannot reach it. auto: if the system allows it
    and the run surely needs no network; else a note says why not. always: also with your own script, modules and
    commands, which then have no network; refuse the run if it cannot have one. never: use the machine's network."""

    drain_timeout_s: NonNegative = 60.0
    """Graceful shutdown timeout: how long a stopped run or a drained replica may train on to its next sync. If that
    is further off, it drops the steps since the last sync, and a stopped run saves that sync's state."""

    successor_timeout_s: NonNegative = 120.0
    """How long a drained replica trains on while its successor waits for other hosts. After that it leaves, and then
    asks for hosts. 0: it always leaves first, also at a job's time limit."""

    @property
    def most_replicas(self) -> int:
        """``max_replicas``, or its default."""
        return self.max_replicas or min(_ROOM_TO_GROW * self.replicas, REPLICA_LIMIT)


@section
class LighthouseConfig:
    """The quorum service, which decides which replicas take part in a sync."""

    address: str = ""
    """An external Lighthouse, as http://host:port; empty: the run starts its own."""

    host: str = ""
    """Address at which the run's Lighthouse and registry listen, and replicas reach them; empty: that of
    orchestrator.advertise_host."""

    port: Port = 0
    """Port of the run's Lighthouse; 0: any free port."""

    min_replicas: PositiveInt = 1
    """Minimum quorum size: the fewest replicas with which training continues."""

    join_timeout_ms: PositiveInt = 600_000
    """How long a quorum waits for stragglers: live replicas that have not requested it yet. It must cover two
    intervals. The elastic engine has diloco.grace_s instead."""

    heartbeat_timeout_ms: PositiveInt = 5000
    """With the torchft engine: time without a heartbeat after which a replica counts as dead. With the elastic engine:
    the longest that a quorum still waits for a replica that is known dead. Within that limit it waits 20 ms for each
    replica of the run, and at least 300 ms."""

    quorum_tick_ms: PositiveInt = 100
    """How often the Lighthouse checks whether a quorum is ready."""

    silence_timeout_s: Positive = 10.0
    """Liveness timeout: if the run's Lighthouse or registry does not respond for this long, its process is
    restarted."""

    restarts: Count = 5
    """Restart budget of the process of Lighthouse and registry, which keeps its address; beyond it the run ends. It
    refills by one after each recovery.forgive_after_s without a failure. recovery.backoff_* set the delays."""


@section
class PeerCkptConfig:
    """Peer recovery: a restarted replica (joiner) fetches an in-memory snapshot from live ones (donors)."""

    transport: Literal["tcp", "process_group", "http"] = "tcp"
    """Transport of the state. tcp: elastic_train's own protocol. process_group: the same, with the data sent by the
    library of ``diloco.backend``, which may use RDMA and does not encrypt. http: torchft's transport, for
    ``diloco.engine = "torchft"`` only."""

    timeout_s: Positive = 300.0
    """Timeout for receiving the whole state."""

    idle_timeout_s: Positive = 10.0
    """How long a donor may send nothing before another takes its place."""

    donors: PositiveInt = 2
    """Peers from which a joiner fetches its state in parallel. At most 8."""

    streams: PositiveInt = 2
    """Connections to each donor. At most 16."""

    snapshots: PositiveInt = 2
    """Snapshots (outer steps) that a rank serves at a time, 1 or 2. A joiner must fetch the inner optimizer's moments
    within that many intervals. With 2, a snapshot that is still being read is kept longer. Each snapshot costs the host
    memory of those moments. With 1, a periodic checkpoint needs a copy, which takes more than that."""

    shared_memory: bool = True
    """Keep a rank's host copies in shared memory that its ReplicaActor holds, so that they outlive the process. After a
    restart on that host the rank loads its state from there, unless a peer has a newer outer step. All incarnations use
    the same pages, huge ones where Linux has them."""

    http_chunks: Count = 0
    """Chunks of the state that torchft's transport fetches in parallel; 0: one piece."""

    advertise_host: str = ""
    """With the local scheduler, the name or address at which this machine listens and peers reach it; empty: loopback.
    With other schedulers each host has its own."""

    tls_certificate: str = ""
    """PEM file with a site's own TLS certificate, at the same path on every host; empty: a run on several hosts makes
    its own (orchestrator.tls)."""

    tls_key: str = ""
    """PEM file with its private key."""

    tls_authority: str = ""
    """PEM file with the certificate authority (CA) that must have signed the peer's certificate."""


@section
class RecoveryConfig:
    """Failure detection, and the escalation after a failure: restart, new allocation, restore from a checkpoint."""

    restarts_in_place: Count = 5
    """Restarts of a replica on the same host before it gets a new allocation."""

    reallocations: Count = 2
    """New allocations before the replica is given up. The local scheduler reuses the host; the others prefer a host
    that has not failed."""

    restores: Count = 3
    """Restarts of the whole run from its last checkpoint, when no replica holds the state any more; 0: the run ends
    instead. Healthy running refills this budget only once there is a newer checkpoint."""

    forgive_after_s: Positive = 60.0
    """Restart window: the restart budget refills by one after each such period of healthy running."""

    same_error_limit: PositiveInt = 3
    """A replica that fails this often in a row with the same error at the same step is given up. If all these errors
    came from one host and the scheduler has others, it gets another host first."""

    health_check: Strings = ()
    """A command of your site with its arguments, run without a shell on each host before every start of its replica. An
    exit code other than 0, or no end within recovery.start_hang_timeout_s, sends the replica to other hosts."""

    on_slow: Literal["report", "move"] = "report"
    """What follows the event replica_slow. move: a successor starts on other hosts, while the slow one trains on."""

    on_spike: Literal["report", "go_back"] = "report"
    """What follows a spike of the loss that lasts, or a loss that is not finite on all replicas. go_back: all replicas
    restore the last good checkpoint, and skip the data since. That counts for recovery.restores."""

    backoff_initial_s: NonNegative = 0.5
    """Backoff before the second restart. It doubles with each further one."""

    backoff_max_s: NonNegative = 30.0
    """Longest backoff before a restart."""

    backoff_jitter: Fraction = 0.2
    """Random fraction of the backoff, so that replicas do not all restart at once."""

    standby: bool = True
    """Keep hot spares for each replica: processes that are started in advance and take over after a failure. They
    use host memory (little if forked, else each imports torch) and no accelerator memory."""

    standbys: PositiveInt = 1
    """Standbys per replica. Several help when failures come faster than a new standby starts."""

    hang_timeout_s: Positive = 90.0
    """Hang timeout (watchdog) of an inner step, or of one operation of a sync. When it expires, the rank's stack traces
    are saved and its replica restarts."""

    start_hang_timeout_s: Positive = 600.0
    """Hang timeout of a rank's start: imports, model and data, and for a joiner the state transfer."""

    first_step_hang_timeout_s: Positive = 600.0
    """Hang timeout of the first inner step of a process, which compiles the model if compile.enable."""

    evaluate_hang_timeout_s: Positive = 300.0
    """Hang timeout of an evaluation."""

    data_hang_timeout_s: Positive = 3600.0
    """Hang timeout of a read from a slow data hub or a stalled file system. The rank waits, and the wait is logged."""

    save_hang_timeout_s: Positive = 600.0
    """Hang timeout of a checkpoint's copy to the host. A write that progresses or waits for its storage has none."""

    save_mb_per_s: Positive = 500.0
    """Rate at which a replica writes a checkpoint. SLURM and Kubernetes leave the time that the last one then takes."""

    silence_timeout_s: Positive = 15.0
    """Heartbeat timeout of a rank. Without heartbeats a process is stopped or holds the GIL, and counts as hanging in
    any phase. Until its first inner step is done, and after a script's loop, the timeout is four times as long. A rank
    on a GPU also holds the GIL while it waits for another rank, so in a step or an evaluation this timeout applies to
    it only if it is stopped."""

    host_timeout_s: Positive = 10.0
    """Heartbeat timeout of a remote host. After it the host counts as lost, and its replicas as failed."""

    isolation_timeout_s: Positive = 25.0
    """Lease after which a remote replica that is cut off from the controller stops training (fencing), sees its last
    commit written, and ends. It does not restart elsewhere before the lease has expired. The lease stands still while
    the host or the controller is suspended."""

    preemption_grace_s: NonNegative = 20.0
    """Grace period after a preemption warning (SIGTERM), in which a replica trains on to its next sync. If the sync is
    further off, it ends at once. Must be shorter than the scheduler's own grace period."""

    stop_timeout_s: Positive = 10.0
    """Timeout for a process to exit before it is killed."""


@section
class FaultsConfig:
    """Fault injection, to test that the run recovers."""

    at: Strings = ()
    """Scheduled faults, each replica.rank@step[/point]:kind, as in 0.1@25:kill."""

    every_s: NonNegative = 0.0
    """Mean time between random faults (MTBF), in seconds; 0: none."""

    kinds: Strings = ("kill",)
    """Kinds that random faults are drawn from."""

    seed: Count = 0
    """Seed of the random faults. The same seed draws the same faults. A fault for a replica that is not training is
    skipped."""


@section
class DashboardConfig:
    """A web page that shows the live run; `elastic-train dashboard` serves it at any time."""

    enable: bool = False
    """Serve the dashboard during the run, in a separate process."""

    host: Name = "127.0.0.1"
    """Address to listen on. Beyond loopback, any client that reaches it can read /metrics, and the run's token crosses
    the network unencrypted."""

    port: Port = 0
    """Port to listen on; 0: any free port."""


@section
class AlertsConfig:
    """Where the run reports failures, slow replicas, spikes, standstills, missed checkpoints and its end."""

    command: Strings = ()
    """A command with its arguments, run without a shell on the controller's host. It gets each alert as a line of JSON
    on its standard input."""

    webhook: str = ""
    """A URL to which each alert is posted, as Slack's incoming webhooks take it; or "$NAME" for the URL in that
    environment variable. The URL is a secret, so stored configs have "$ELASTIC_TRAIN_WEBHOOK" in its place."""

    no_progress_s: Positive = 1800.0
    """Time without a sync after which an alert says so. Keep it well above the time between two syncs."""


@section
class RunConfig:
    """The whole config of a run: torchtitan's sections first, then elastic_train's."""

    job: JobConfig = JobConfig()
    """Description and output folder of the run."""

    profiling: ProfilingConfig = ProfilingConfig()
    """Profiler traces and memory snapshots."""

    metrics: MetricsConfig = MetricsConfig()
    """Logging of training metrics."""

    model: ModelConfig = ModelConfig()
    """Model and tokenizer."""

    optimizer: OptimizerConfig = OptimizerConfig()
    """The inner optimizer, which every replica steps by itself."""

    lr_scheduler: LRSchedulerConfig = LRSchedulerConfig()
    """Schedule of the inner learning rate: warmup, stable, decay."""

    training: TrainingConfig = TrainingConfig()
    """Dataset, batch size, precision and number of inner steps."""

    parallelism: ParallelismConfig = ParallelismConfig()
    """How the ranks of one replica share the work."""

    checkpoint: CheckpointConfig = CheckpointConfig()
    """Checkpoints on disk."""

    activation_checkpoint: ActivationCheckpointConfig = ActivationCheckpointConfig()
    """Activation checkpointing: recompute activations in the backward pass, to save memory."""

    compile: CompileConfig = CompileConfig()
    """torch.compile."""

    quantize: QuantizeConfig = QuantizeConfig()
    """Low-precision training."""

    comm: CommConfig = CommConfig()
    """Communication between the ranks of one replica."""

    memory_estimation: MemoryEstimationConfig = MemoryEstimationConfig()
    """torchtitan's estimate of memory."""

    fault_tolerance: FaultToleranceConfig = FaultToleranceConfig()
    """torchtitan's torchft settings."""

    experimental: ExperimentalConfig = ExperimentalConfig()
    """torchtitan's hooks for custom code."""

    validation: ValidationConfig = ValidationConfig()
    """Evaluation in the course of training."""

    debug: DebugConfig = DebugConfig()
    """Seed, determinism, and aids for tests."""

    orchestrator: OrchestratorConfig = OrchestratorConfig()
    """How many replicas there are and how a run begins and ends."""

    lighthouse: LighthouseConfig = LighthouseConfig()
    """The quorum service."""

    diloco: DilocoConfig = DilocoConfig()
    """The outer sync."""

    peer_ckpt: PeerCkptConfig = PeerCkptConfig()
    """Peer recovery of a replica's state."""

    recovery: RecoveryConfig = RecoveryConfig()
    """Failure detection and restarts."""

    faults: FaultsConfig = FaultsConfig()
    """Faults that are injected."""

    scheduler: SchedulerConfig = SchedulerConfig()
    """Allocation of hosts."""

    dashboard: DashboardConfig = DashboardConfig()
    """A page that shows the run."""

    alerts: AlertsConfig = AlertsConfig()
    """Calls for help."""

    @property
    def has_tls(self) -> bool:
        """Whether the run has other hosts than this machine, and TLS between them."""
        return self.orchestrator.tls and not self.scheduler.is_on_this_machine

    @property
    def replicas_per_host(self) -> int:
        """Most replicas, or parts of them, that share a machine."""
        match self.scheduler.kind:
            case "local":
                return self.orchestrator.replicas
            case "process":
                return self.orchestrator.replicas * self.orchestrator.hosts_per_replica
            case "slurm" | "kubernetes" | "skypilot":
                # A job does not share its hosts, or its allocated part of them.
                return 1
        parts = self.orchestrator.replicas * self.orchestrator.hosts_per_replica
        return self.scheduler.replicas_per_host or -(-parts // max(1, len(self.scheduler.hosts)))

    @property
    def known_death_ms(self) -> int:
        """How long a quorum still waits for a replica whose processes were seen to end (``lighthouse/actor.py``)."""
        timeout_ms = self.lighthouse.heartbeat_timeout_ms
        scaled_ms = _KNOWN_DEATH_PER_REPLICA_MS * self.orchestrator.replicas
        # From half of the timeout on, the shorter wait is not worth the further heartbeats.
        if not self.relays_heartbeats or scaled_ms > max(_KNOWN_DEATH_MS, timeout_ms // 2):
            return timeout_ms
        return min(timeout_ms, max(_KNOWN_DEATH_MS, scaled_ms))

    @property
    def relays_heartbeats(self) -> bool:
        """Whether the registry sends the Lighthouse's heartbeats in the names of the replicas."""
        return self.diloco.traits.uses_registry and not self.lighthouse.address

    @property
    def finish_s(self) -> float:
        """Timeout for the other replicas once the first has finished. One of them may be evaluating."""
        evaluation = self.recovery.evaluate_hang_timeout_s if self.validation.enable else 0.0
        return self.orchestrator.finish_timeout_s + evaluation

    @property
    def data_parallel_degree(self) -> int:
        """Ranks of one replica that read different data; the shard degree -1 takes what the other degrees
        leave."""
        degrees = self.parallelism
        return degrees.data_parallel_replicate_degree * self.data_parallel_shard_degree

    @property
    def data_parallel_shard_degree(self) -> int:
        """Ranks over which a replica's parameters are sharded, with -1 resolved."""
        degrees = self.parallelism
        if degrees.data_parallel_shard_degree != -1:
            return degrees.data_parallel_shard_degree
        others = (
            degrees.data_parallel_replicate_degree
            * degrees.tensor_parallel_degree
            * degrees.pipeline_parallel_degree
            * degrees.context_parallel_degree
        )
        return max(1, self.orchestrator.procs_per_replica // others)
