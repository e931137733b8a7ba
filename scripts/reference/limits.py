"""docs/limits.md: the limits on inputs. Each number is the constant that enforces it, be it private to its module."""

from __future__ import annotations

from elastic_train import event_types, events, process_setup
from elastic_train.config import accelerator_limits, fault_spec, keys, load, path_keys, source_schema, toml_text
from elastic_train.config.model import checks as model_checks
from elastic_train.config.model import files as model_files
from elastic_train.config.scheduler import host_list, kubernetes_template
from elastic_train.data import holdout, hub, preview
from elastic_train.data.files import text_json_and_csv, token_formats
from elastic_train.data.host_cache import conversion_worker
from elastic_train.lighthouse import gate, members, registry_link
from elastic_train.net import bounded_json, http_client, http_connection, http_server
from elastic_train.orchestrator import addresses, compile_store, patience
from elastic_train.orchestrator.scheduler import controller_link, worker_link
from elastic_train.orchestrator.scheduler.kubernetes import api as kubernetes_api
from elastic_train.orchestrator.scheduler.kubernetes import manifests
from elastic_train.orchestrator.scheduler.skypilot import queue as skypilot_queue
from elastic_train.orchestrator.scheduler.slurm import commands as slurm_commands
from elastic_train.peer_ckpt import channel, chunk_stream, layout, shared_memory
from elastic_train.replica.checkpoint import manifest_file
from elastic_train.replica.compilation import archive as compile_archive
from elastic_train.replica.own_code import archive as code_archive
from elastic_train.storage import line_file, relay
from scripts.reference.markdown import document, table

Rows = list[tuple[str, str, str]]
"""Each has an input, its limit, and what happens beyond that."""

_INTRODUCTION = """\
Every input that elastic_train parses ends in a value, or in an error that names the cause. Within these limits, time
and memory grow in proportion to the input. The bounds of single keys are in the [configuration](configuration.md)."""

_REFUSED = "the run is refused"
_UNKNOWN_JOB = "the job's status is unknown until the next poll"


def page() -> str:
    header = ("input", "at most", "beyond that")
    return document(
        "Input limits",
        _INTRODUCTION,
        "## Configs",
        "A config is TOML in UTF-8, UTF-16 or UTF-32, with any line ends. Its integers have at most 64 bits.",
        table(header, _configs()),
        "## Data and models",
        table(header, _data_and_models()),
        "## Logs and checkpoints",
        "A log is UTF-8. It may have a byte-order mark, CRLF line ends and blank lines.",
        table(header, _logs_and_checkpoints()),
        "## Peers, the registry and the Lighthouse",
        f"JSON from the network may be nested {bounded_json.DEPTH_LIMIT} levels deep.",
        table(header, _peers()),
        "## Hosts and batch systems",
        table(header, _hosts()),
    )


def size(count: int) -> str:
    """Return a number of bytes exactly, in the largest binary unit that divides it."""
    for unit in ("bytes", "KiB", "MiB", "GiB"):
        if count % 1024:
            return f"{count:,} {unit}"
        count //= 1024
    return f"{count:,} TiB"


def _configs() -> Rows:
    return [
        ("the file", size(toml_text.MAX_BYTES), _REFUSED),
        ("nested arrays and tables; parts of a dotted name", f"{toml_text.MAX_DEPTH}", _REFUSED),
        ("a number, or a name without quotes", f"{toml_text.MAX_WORD} characters", _REFUSED),
        ("a string", f"{keys.MAX_STRING:,} characters", _REFUSED),
        ("a path", f"{path_keys.MAX_PATH:,} characters", _REFUSED),
        ("`orchestrator.replicas`", f"{event_types.REPLICA_LIMIT:,}", _REFUSED),
        ("`training.sources`", f"{source_schema.MAX_SOURCES} sources", _REFUSED),
        (
            "`scheduler.hosts`, with ranges expanded",
            f"{host_list.MAX_HOSTS:,} hosts of {host_list.MAX_NAME} characters, {host_list.MAX_TEXT:,} in all",
            _REFUSED,
        ),
        ("a number in `faults.at`", f"{fault_spec.MAX_DIGITS} digits", _REFUSED),
        ("a pod template, with aliases expanded", size(kubernetes_template.TEMPLATE_LIMIT), _REFUSED),
        ("problems that one error lists", f"{load.MAX_PROBLEMS}", "the others are counted"),
    ]


def _data_and_models() -> Rows:
    return [
        ("a record's text or messages", f"below {size(conversion_worker._MOST_BYTES + 1)}", "the data is refused"),
        (
            "a document of a text file",
            f"{text_json_and_csv.DOCUMENT_CHARS:,} characters",
            "the file is cut into several, at line ends",
        ),
        (
            "the data that `init`, `doctor` and a dry run read",
            f"{size(preview._READ_BYTES)} of {preview._FILES} files, less of compressed conversations and tables; "
            f"{hub._FIRST_RECORDS:,} records on the hub",
            'their notes say "sampled"',
        ),
        ("a NumPy header, or datatrove's `.ds.metadata`", size(token_formats._HEAD_BYTES), "the data is refused"),
        (
            "the vocabulary of a token file that states no width of its ids",
            f"{token_formats._LARGEST_VOCABULARY:,}",
            "the width cannot be inferred",
        ),
        (
            "the search for held-out documents",
            f"{holdout.STORED_BUDGET:,} characters of local data, {holdout.STREAMED_BUDGET:,} of a stream; it keeps "
            f"{holdout._SAMPLE_CHARS:,}",
            "documents are held out, but not evaluated",
        ),
        *((f"`model.{key}`", f"{most:,}", _REFUSED) for key, most in model_checks._AT_MOST.items()),
        ("the other sizes of a model", f"{model_checks._LARGEST:,}", _REFUSED),
        ("experts of one rank on an accelerator", f"{accelerator_limits._MOST_EXPERTS:,}", _REFUSED),
        (
            "`config.json`, `generation_config.json`",
            f"{keys.MAX_STRING:,} characters without blanks, in a file of {size(model_files._MAX_BYTES)}",
            _REFUSED,
        ),
        ("your own modules and script", size(code_archive.MAX_BYTES), f"{_REFUSED}: install them on all hosts"),
        (
            "your own modules in Kubernetes manifests",
            f"{size(manifests._MOST_CODE)} as a zip file",
            "they are left out, with a note: install them in the image",
        ),
    ]


def _logs_and_checkpoints() -> Rows:
    dropped = "the oldest are dropped, and the process logs that"
    return [
        (
            "a line of `events.jsonl` or `metrics.jsonl`",
            size(events.LINE_LIMIT),
            "the line is skipped with a warning, as is one with a field out of range",
        ),
        (
            "a host's lines that wait for a full or stalled disk",
            f"{size(relay.LINES_BYTES)} for a file of events, metrics or samples; {size(relay.TEXT_BYTES)} for a log",
            dropped,
        ),
        ("other lines that wait for a full disk", f"{size(line_file.BACKLOG_BYTES)} for a file", dropped),
        ("a checkpoint's manifest", size(manifest_file.MANIFEST_LIMIT), "the checkpoint counts as corrupt"),
    ]


def _peers() -> Rows:
    return [
        (
            "the head of a request or response",
            f"{size(http_connection.HEAD_LIMIT)}; {http_connection.FIELD_LIMIT} fields; {http_server._HEAD_S:g} s for "
            "that of a request",
            "the request fails",
        ),
        ("the body of a request", size(http_server.BODY_LIMIT), "status 400"),
        ("JSON in a response", size(http_client._JSON_LIMIT), "the request fails"),
        (
            "connections without the run's token",
            f"{http_server._MAX_UNAUTHENTICATED} for each server",
            "the oldest is closed",
        ),
        (
            "a line on a link to the registry",
            f"{size(http_server.BODY_LIMIT)} to it, {size(registry_link._LINE_LIMIT)} from it",
            "the link is closed, and made again",
        ),
        ("an address or name in the registry", f"{members.TEXT_LIMIT:,} characters", "the message is refused"),
        (
            "a rank's state",
            f"{size(layout.STATE_LIMIT)} in {layout.CHUNK_LIMIT:,} chunks and {layout.SECTION_LIMIT} sections; tensors "
            f"of {layout.DIMENSION_LIMIT} dimensions; a manifest of {size(layout.HEADER_LIMIT)}",
            "the donor is dropped before any tensor is allocated",
        ),
        ("the index of a state in shared memory", size(shared_memory.HEAD_BYTES), "the state comes from peers"),
        (
            "an invitation to transfer by process groups",
            f"{size(chunk_stream._INVITATION_BYTES)}; a timeout of {channel._MAX_TIMEOUT_S:g} s",
            "the state comes over the connection",
        ),
        (
            "a handshake with the Lighthouse, or a request to its page",
            f"{gate._UNAUTHENTICATED_S:g} s; a head of {size(gate._HEAD_BYTES)}",
            "the connection is closed",
        ),
        (
            "connections to the Lighthouse without a certificate",
            f"{gate._MAX_UNAUTHENTICATED}",
            "the address with the most loses its oldest",
        ),
        ("addresses that the Lighthouse has refused", f"{gate.MOST_STRANGERS}", "more are refused without a note"),
    ]


def _hosts() -> Rows:
    _, kubernetes_silence_s = kubernetes_api._TIMEOUT_S
    return [
        ("the path of `TMPDIR`", size(process_setup._TEMPORARY_BYTES), "the run's sockets go to `/tmp`, with a note"),
        (
            "a rank's [compile cache](accelerators.md#the-compile-cache)",
            size(compile_archive.LIMIT_BYTES),
            "the next rank compiles",
        ),
        ("all compile caches of a run", size(compile_store.LIMIT_BYTES), "the least recently used go"),
        (
            "the wait for an external Lighthouse at the start",
            f"{addresses._PATIENCE_S:g} s; {patience.JOB_PATIENCE_S:g} s in a job",
            _REFUSED,
        ),
        (
            "a line from a worker of a batch system",
            f"{size(worker_link._HELLO_BYTES)}; {worker_link._HELLO_S:g} s for the first",
            "the connection is closed",
        ),
        ("a line from the controller to a worker", size(controller_link.LINE_BYTES), "the line may be cut"),
        (
            "a SLURM command",
            f"{slurm_commands._TIMEOUT_S:g} s; a list of nodes of {slurm_commands._HOSTLIST_LIMIT:,} characters",
            _UNKNOWN_JOB,
        ),
        (
            "an answer of Kubernetes' API server",
            f"{size(kubernetes_api.ANSWER_LIMIT)}; {kubernetes_silence_s:g} s of silence",
            _UNKNOWN_JOB,
        ),
        ("a pod's log", size(kubernetes_api._LOG_BYTES), "the rest is not fetched"),
        ("an answer of SkyPilot", f"{skypilot_queue._TIMEOUT_S:g} s", _UNKNOWN_JOB),
    ]
