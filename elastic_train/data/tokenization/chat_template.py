"""Renders a conversation as transformers' ``apply_chat_template`` does, and finds the assistant's part of the text.

``{% generation %}`` tags mark that part, but few templates have them. So every loop of a template also reports where
the output of each message begins and ends. That takes one pass, and no content can imitate it. A few made-up
conversations show what the template puts around an answer. The header is what a prompt already ends with; the model
learns the rest.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from os.path import commonprefix
from typing import Any, NamedTuple, NoReturn

import jinja2
from jinja2 import nodes
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment
from jinja2.utils import Namespace
from jinja2.visitor import NodeTransformer

from elastic_train.data.tokenization.rendered import Span

_Messages = Sequence[Mapping[str, Any]]

_TODAY = datetime(2025, 1, 1, tzinfo=UTC)
"""What ``strftime_now`` formats: a sample must be the same when it is read again."""
REASONING = ("reasoning_content", "thinking", "reasoning")
_TRACE = "elastic_train_trace"
_ADD_TAGS = "enclose the assistant's content and end token in {% generation %} and {% endgeneration %}"

ANSWER = {"role": "assistant", "content": "Zebras"}
QUESTION = {"role": "user", "content": "Which animals?"}
_CALL = {"id": "call12345", "type": "function", "function": {"name": "look", "arguments": "{}"}}
_TOOL_USE = (
    {"role": "assistant", "content": "", "tool_calls": [_CALL]},
    {"role": "tool", "name": "look", "tool_call_id": _CALL["id"], "content": "Stripes"},
)
_LATER = (QUESTION, {"role": "assistant", "content": "Horses"})


class Answer(NamedTuple):
    """The assistant's part of one turn."""

    spans: list[Span]
    message: int | None
    """The number of the turn's message, from 0; None if the template renders copies of the messages."""


class _Message(dict[str, Any]):
    """A message that knows its number. The sandbox hides such a name from the template."""

    _number: int


class _Turn(NamedTuple):
    """The output for a message of the assistant, with its header."""

    start: int
    end: int
    message: int | None


class _GenerationBlock(NamedTuple):
    """The output between a pair of generation tags."""

    start: int
    text: str


class _OpenTurn(NamedTuple):
    """The pass of a loop that is rendering a message."""

    loop: int
    start: int
    is_assistant: bool
    message: int | None


@dataclass(frozen=True, kw_only=True)
class _Frame:
    """What a template puts around an answer."""

    header: str
    ending: str
    """All that follows the content in the turn, such as an end token and a line feed."""


class _Trace:
    """The text of one rendering, and what the template reported while it produced that text."""

    def __init__(self) -> None:
        self.text = ""
        self.length = 0
        """Characters produced so far. Output that a macro or a block holds back does not count yet."""
        self.tagged: list[_GenerationBlock] = []
        self.turns: list[_Turn] = []
        """The output of each pass of a loop whose item was a message of the assistant."""
        self._open: _OpenTurn | None = None

    def record_generation(self, caller: Callable[[], str]) -> str:
        body = caller()
        self.tagged.append(_GenerationBlock(self.length, body))
        return body

    def record_pass(self, loop: int, item: object = None) -> None:
        """Record that a loop begins a pass with ``item``, or has ended."""
        if self._open is not None:
            if self._open.loop != loop:
                # Within a turn, templates loop over its tool calls, or look at later messages.
                return
            if self._open.is_assistant:
                self.turns.append(_Turn(self._open.start, self.length, self._open.message))
        role = item.get("role") if isinstance(item, dict) else None
        number = getattr(item, "_number", None)
        self._open = None if role is None else _OpenTurn(loop, self.length, role == "assistant", number)


class ChatTemplate:
    """A compiled template. Any number of threads may use it."""

    def __init__(self, source: str, named_tokens: Mapping[str, str], special_tokens: Collection[str]) -> None:
        """
        Args:
            named_tokens: the template's variables, such as ``eos_token``.
            special_tokens: the tokens that may end a turn.

        Raises:
            ValueError: the template does not compile.
        """
        self._named_tokens = named_tokens
        self._special_tokens = special_tokens
        environment = _sandbox()
        try:
            tree = environment.parse(source)
            self._has_tags = any(name.name == _TRACE for name in tree.find_all(nodes.Name))
            self._template = environment.from_string(_TracedLoops().visit(tree).set_environment(environment))
        except jinja2.TemplateSyntaxError as error:
            raise ValueError(f"the chat template does not compile (line {error.lineno}: {error.message})") from error
        except (SyntaxError, RecursionError) as error:
            raise ValueError(f"the chat template does not compile ({error})") from error

    def render(self, messages: _Messages) -> tuple[str, list[Span]]:
        """Return the text of a conversation and the assistant's spans, as the runs of earlier releases have them.

        Raises:
            ValueError: the template refuses the messages or fails on them, or its turns cannot be told apart.
        """
        text, answers = self.answers(messages, {}, as_earlier_release=True)
        return text, [span for answer in answers for span in answer.spans]

    def answers(
        self, messages: _Messages, variables: Mapping[str, Any], *, as_earlier_release: bool = False
    ) -> tuple[str, list[Answer]]:
        """Return the text of a conversation, and the assistant's parts in ascending order. Raises as ``render`` does.

        Args:
            variables: for the template, such as ``tools``.
        """
        trace = self._run(messages, variables)
        # A block inside a macro does not know its offset.
        if self._has_tags and all(trace.text.startswith(body, start) for start, body in trace.tagged):
            return trace.text, _tagged_answers(trace)
        turns = self._turns(messages, variables, trace)
        return trace.text, [
            Answer([self._answer_in(trace.text, turn, as_earlier_release)], turn.message) for turn in turns
        ]

    def content(self, text: str) -> object:
        """Return a message's text in the form that the template expects."""
        return _as_parts(text) if self._needs_parts else text

    @cached_property
    def _needs_parts(self) -> bool:
        """Some templates for text and images print nothing of a plain string."""

        def prints(content: Callable[[str], object]) -> bool:
            messages = [{**message, "content": content(message["content"])} for message in (QUESTION, ANSWER)]
            with suppress(ValueError):
                text = self._trace(messages, {}).text
                return ANSWER["content"] in text and "'type'" not in text
            return False

        return not prints(str) and prints(_as_parts)

    def _run(self, messages: _Messages, variables: Mapping[str, Any], *, as_prompt: bool = False) -> _Trace:
        numbered = [_normalized(message, number) for number, message in enumerate(messages)]
        for message in numbered if self._needs_parts else ():
            message["content"] = _as_parts(message.get("content") or "")
        return self._trace(numbered, {**variables, "add_generation_prompt": as_prompt})

    def _trace(self, messages: _Messages, variables: Mapping[str, Any]) -> _Trace:
        trace, parts = _Trace(), []
        usual = {**self._named_tokens, "tools": None, "documents": None, "add_generation_prompt": False}
        try:
            for part in self._template.generate({**usual, **variables, "messages": messages, _TRACE: trace}):
                parts.append(part)
                trace.length += len(part)
        except Exception as error:  # A template is a program, and may raise anything.
            raise ValueError(f"the chat template fails on the conversation: {error}") from error
        trace.text = "".join(parts)
        return trace

    def _turns(self, messages: _Messages, variables: Mapping[str, Any], trace: _Trace) -> list[_Turn]:
        """Return the assistant's whole turns, with their headers."""
        # Loops that only search the messages produce nothing, or white space.
        turns = [turn for turn in trace.turns if trace.text[turn.start : turn.end].strip()]
        if turns:
            return turns
        # This template counts through the messages, or collects its output. Few do, so the time may be quadratic.
        for number, message in enumerate(messages):
            if message["role"] == "assistant":
                before = self._run(messages[:number], variables).text if number else ""
                through = self._run(messages[: number + 1], variables).text
                if not (through.startswith(before) and trace.text.startswith(through)):
                    raise ValueError(f"the chat template does not show where the assistant's turns are: {_ADD_TAGS}")
                turns.append(_Turn(len(before), len(through), number))
        return turns

    def _answer_in(self, text: str, turn: _Turn, as_earlier_release: bool) -> Span:
        """Return a turn without its header, and without the white space behind its end token."""
        start, end, _ = turn
        # The first turn may begin with a default system prompt. The content always comes after the header.
        headers = [(text.find(frame.header, start, end), frame.header) for frame in self._frames]
        if not as_earlier_release:
            # A header of white space, as Mistral's, would also be found within a call of a tool.
            headers = [(offset, header) for offset, header in headers if header.strip() or offset == start]
        if headers := [(offset, header) for offset, header in headers if offset >= 0]:
            offset, header = min(headers, key=lambda pair: (pair[0], -len(pair[1])))
            start = offset + len(header)
        answer, endings = text[start:end].rstrip(), [frame.ending.strip() for frame in self._frames]
        # A tool call may have another end token than the made-up answers.
        if all(endings) or answer.endswith(tuple(filter(None, endings))):
            return Span(start, start + len(answer))
        # Without an end token of its own, the turn ends with the token that opens the next one or ends the text.
        lengths = (len(token) for token in self._special_tokens if text.startswith(token, end))
        return Span(start, end + max(lengths, default=0))

    @cached_property
    def _frames(self) -> list[_Frame]:
        """Templates may frame an answer differently after a tool's result, and in the last turn."""
        frames = list(self._frames_after([QUESTION]))
        # Many templates refuse tools.
        with suppress(ValueError):
            frames += self._frames_after([QUESTION, *_TOOL_USE])
        if not frames:
            raise ValueError(f"the chat template does not show the assistant's content as it is: {_ADD_TAGS}")
        return list(dict.fromkeys(frames))

    def _frames_after(self, context: _Messages) -> Iterator[_Frame]:
        prompt = self._run(context, {}, as_prompt=True).text
        has_prompt = prompt != self._run(context, {}).text
        for later in ((), _LATER):
            messages = [*context, ANSWER, *later]
            trace = self._run(messages, {})
            for start, end, _ in self._turns(messages, {}, trace):
                lead, content, ending = trace.text[start:end].partition(ANSWER["content"])
                if content:
                    prompted = len(commonprefix([prompt, trace.text])) - start  # noqa: RUF071  (These are no paths.)
                    yield _Frame(header=lead[:prompted] if has_prompt and prompted > 0 else lead, ending=ending)


def _tagged_answers(trace: _Trace) -> list[Answer]:
    """Return the output between generation tags, by the turn in which it lies."""
    turns = [turn for turn in trace.turns if turn.start < turn.end]
    starts = [turn.start for turn in turns]
    answers: list[Answer] = []
    previous = None
    for span in sorted(Span(start, start + len(body)) for start, body in trace.tagged):
        index = bisect_right(starts, span.start) - 1
        turn = turns[index] if index >= 0 and span.start < turns[index].end else None
        # A block outside any turn may hold the end token.
        continues = turn is previous if turn else answers and answers[-1].spans[-1].end == span.start
        if not continues:
            answers.append(Answer([], turn and turn.message))
        answers[-1].spans.append(span)
        previous = turn
    return answers


def _as_parts(text: str) -> list[dict[str, str]]:
    return [{"type": "text", "text": text}]


def _normalized(message: Mapping[str, Any], number: int) -> _Message:
    """Return a message as transformers hands it to a template: without nulls, its reasoning under the usual names."""
    fields = {key: value for key, value in message.items() if value is not None or key == "content"}
    reasoning = next((fields[key] for key in REASONING if key in fields), None)
    if reasoning is not None:
        fields = {"thinking": reasoning, **fields, "reasoning_content": reasoning}
    numbered = _Message(fields)
    numbered._number = number
    return numbered


def _trace_call(method: str, *arguments: nodes.Expr) -> nodes.Call:
    """Return a call of a method of the rendering's ``_Trace``."""
    return nodes.Call(nodes.Getattr(nodes.Name(_TRACE, "load"), method, "load"), list(arguments), [], None, None)


class _GenerationTag(Extension):
    tags = {"generation"}  # noqa: RUF012  (Jinja declares it as an instance's attribute.)

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        return nodes.CallBlock(_trace_call("record_generation"), [], [], body).set_lineno(line)


class _TracedLoops(NodeTransformer):
    """Makes each loop call ``_Trace.record_pass`` at the start of a pass, and after its end."""

    def visit_For(self, loop: nodes.For) -> list[nodes.Node]:  # noqa: N802  (Jinja looks for this name.)
        self.generic_visit(loop)
        if not isinstance(loop.target, nodes.Name):
            return [loop]
        key, item = nodes.Const(id(loop)), nodes.Name(loop.target.name, "load")
        loop.body.insert(0, nodes.ExprStmt(_trace_call("record_pass", key, item)).set_lineno(loop.lineno))
        return [loop, nodes.ExprStmt(_trace_call("record_pass", key)).set_lineno(loop.lineno)]


class _Dict:
    """Stands for ``dict``, whose unbound methods would get around the sandbox."""

    fromkeys = staticmethod(dict.fromkeys)

    def __call__(self, /, *items: Any, **named: Any) -> dict[Any, Any]:
        return dict(*items, **named)


class _PublicNamespace(Namespace):
    """Refuses names such as ``__html__``, which Python would call outside the sandbox."""

    def __init__(self, /, *items: Any, **named: Any) -> None:
        super().__init__()
        for name, value in dict(*items, **named).items():
            self[name] = value

    def __setitem__(self, name: str, value: Any) -> None:
        if str(name).startswith("_"):
            _refuse(f"a namespace may not have the attribute {name}")
        super().__setitem__(name, value)


def _sandbox() -> ImmutableSandboxedEnvironment:
    """Return an environment like that of transformers."""
    environment = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=[_GenerationTag, loopcontrols]
    )
    environment.filters["tojson"] = _to_json
    functions: dict[str, Any] = {"raise_exception": _refuse, "strftime_now": _TODAY.strftime}
    environment.globals.update(functions, dict=_Dict(), namespace=_PublicNamespace)
    return environment


def _refuse(message: str) -> NoReturn:
    raise jinja2.TemplateError(message)


def _to_json(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    """Replace Jinja's filter, which escapes for HTML."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)
