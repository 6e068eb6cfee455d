# SPDX-License-Identifier: Apache-2.0
"""Parses failover rules in SafeKit's language. `modules.decisions` evaluates them.

    LABEL: if (EXPRESSION) then ACTION();

An expression compares resources with states (`tcp.web == down`), joined by `&&`, `||`, `!` and parentheses. In a
resource's name `?` means "any one of this class" and `*` "all of this class".
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from farmd.config.module.values import ModuleAction
from farmd.model.runtime.resources import ResourceState

MAX_TEXT = 64 * 1024
MAX_DEPTH = 32
"""Parentheses and `!` within each other."""
REMOTE = "remote."
"""Before a resource's name: as the module's other node sees it."""
CLUSTER = "cluster()"
"""A resource: down while this node hears no other node of the farm."""
_TOKEN = re.compile(
    r"(?P<space>(?:\s|//[^\n]*|/\*.*?\*/)+)|(?P<op>&&|\|\||==|!=|[!():;=])|(?P<word>[A-Za-z_][\w.@\[\]:*?-]*)",
    re.DOTALL,
)
_EXAMPLE = "Rules look like `name: if (tcp.web == down) then stop();`"
_STATES = tuple(ResourceState)


class RuleError(ValueError):
    """A rule that cannot be read. `offset` is the place in the text."""

    def __init__(self, offset: int, cause: str, next_step: str) -> None:
        super().__init__(cause)
        self.offset = offset
        self.cause = cause
        self.next_step = next_step


@dataclass(frozen=True, slots=True)
class Comparison:
    """`resource == state`, or `!=`."""

    resource: str
    state: ResourceState
    equal: bool = True


@dataclass(frozen=True, slots=True)
class Combination:
    """Expressions joined by `&&`, `||` or `!` (one part)."""

    operator: str
    parts: tuple[Expression, ...]


Expression = Comparison | Combination


@dataclass(frozen=True, slots=True)
class FailoverRule:
    """A failover rule: when `condition` is true, `action` is due."""

    label: str
    condition: Expression
    action: ModuleAction


def parse_rules(text: str, *, has_peer: bool = True) -> tuple[FailoverRule, ...]:
    """Parse all failover rules in `text`. Raise RuleError at the first that cannot be read.

    `has_peer` says that the module runs on two nodes. Only then may a rule name `remote.` resources, those of the other
    node.
    """
    if len(text) > MAX_TEXT:
        raise RuleError(MAX_TEXT, f"the rules have more than {MAX_TEXT // 1024} KiB", "Shorten them")
    if text.lstrip().startswith("--Lua"):
        raise RuleError(
            0, "rules in Lua are not supported", "Write them as `label: if (tcp.web == down) then restart();`"
        )
    return tuple(_RuleParser(text, has_peer).rules())


def resources_of(expression: Expression) -> Iterator[str]:
    """Yield the names of the resources that `expression` compares, patterns included."""
    if isinstance(expression, Comparison):
        yield expression.resource
    else:
        for part in expression.parts:
            yield from resources_of(part)


def matches(pattern: str, name: str) -> bool:
    """Return whether the resource `name`, as `class.id` or `remote.class.id`, matches a rule's `pattern`.

    In the pattern, the id `*` or `?` matches any resource of the class.
    """
    if pattern.startswith(REMOTE) is not name.startswith(REMOTE):
        return False
    family, _, wanted = pattern.removeprefix(REMOTE).partition(".")
    name_family, _, ident = name.removeprefix(REMOTE).partition(".")
    return family == name_family and wanted in ("*", "?", ident)


class _RuleParser:
    """A recursive descent parser for failover rules."""

    def __init__(self, text: str, has_peer: bool) -> None:
        """Split `text` into tokens. Raise RuleError at a character that begins no token.

        `has_peer` allows resources of the module's other node, which begin with `remote.`.
        """
        self._has_peer = has_peer
        self._tokens: list[tuple[str, int]] = []
        offset = 0
        while offset < len(text):
            token = _TOKEN.match(text, offset)
            if token is None:
                raise RuleError(offset, f"{text[offset]!r} means nothing here", _EXAMPLE)
            if token.lastgroup != "space":
                self._tokens += _split_label(token[0], offset) if token.lastgroup == "word" else [(token[0], offset)]
            offset = token.end()
        self._end = offset
        self._next = 0

    def rules(self) -> Iterator[FailoverRule]:
        """Parse and yield each `LABEL: if (EXPRESSION) then ACTION();`. Raises RuleError, also for a repeated label."""
        labels: set[str] = set()
        while self._next < len(self._tokens):
            offset = self._tokens[self._next][1]
            label = self._expect_word("a rule's name")
            if label in labels:
                raise RuleError(offset, f'two rules are named "{label}"', "Give each a name of its own")
            labels.add(label)
            self._expect(":")
            self._expect("if")
            self._expect("(")
            condition = self._parse_expression(0)
            self._expect(")")
            self._expect("then")
            yield FailoverRule(label, condition, self._parse_action())

    def _parse_action(self) -> ModuleAction:
        """Parse `ACTION();`, and return the action. Raise RuleError for an unknown one."""
        offset = self._next_offset()
        word = self._expect_word("an action")
        if "." in word:
            raise RuleError(
                offset,
                f'a rule cannot set "{word}": farmd itself decides between the nodes',
                "Leave the rule out, or use restart(), stopstart(), swap(), stop() or wait()",
            )
        known = [action.value for action in ModuleAction if action is not ModuleAction.NONE]
        if word not in known:
            raise RuleError(
                offset, f'there is no action "{word}"', f"Use one of {', '.join(f'{name}()' for name in known)}"
            )
        for symbol in "();":
            self._expect(symbol)
        return ModuleAction(word)

    def _parse_expression(self, depth: int) -> Expression:
        """Parse a whole expression, in which `&&` binds tighter than `||`. `depth` is the level of nesting."""
        return self._parse_chain("||", partial(self._parse_chain, "&&", self._parse_operand), depth)

    def _parse_chain(self, operator: str, inner: Callable[[int], Expression], depth: int) -> Expression:
        """Parse one or more operands with `inner`, separated by `operator`. A single operand is returned as it is.

        `depth`, the level of nesting, is passed on to `inner`.
        """
        parts = [inner(depth)]
        while self._peek() == operator:
            self._expect(operator)
            parts.append(inner(depth))
        return parts[0] if len(parts) == 1 else Combination(operator, tuple(parts))

    def _parse_operand(self, depth: int) -> Expression:
        """Parse a negation, an expression in parentheses, or a comparison.

        Raises RuleError for bad syntax, or if the level of nesting `depth` exceeds `MAX_DEPTH`.
        """
        if depth > MAX_DEPTH:
            raise RuleError(
                self._next_offset(), f"more than {MAX_DEPTH} parentheses within each other", "Write it as several rules"
            )
        if self._peek() == "!":
            self._expect("!")
            return Combination("!", (self._parse_operand(depth + 1),))
        if self._peek() == "(":
            self._expect("(")
            inner = self._parse_expression(depth + 1)
            self._expect(")")
            return inner
        return self._parse_comparison()

    def _parse_comparison(self) -> Comparison:
        """Parse `RESOURCE == STATE` or `RESOURCE != STATE`. Raises RuleError."""
        offset = self._next_offset()
        name = self._expect_word("a resource such as tcp.web")
        if name.startswith(REMOTE) and not self._has_peer:
            cause = f'"{name}" is about the other one of two nodes, which only modules of mode mirror have'
            raise RuleError(offset, cause, "Leave the rule out, or name a resource of this node")
        name = name.removeprefix("local.")
        if name == "cluster":
            self._expect("(")
            self._expect(")")
            name = CLUSTER
        elif name.removeprefix(REMOTE).count(".") < 1 or name.endswith("."):
            raise RuleError(offset, f'"{name}" is not a resource', "Write class.id, such as tcp.web, ip.* or module.?")
        operator, place = self._peek(), self._next_offset()
        if operator not in ("==", "!="):
            raise RuleError(place, f'after "{name}" there is no == or !=', f"Write ({name} == down)")
        self._expect(operator)
        place = self._next_offset()
        word = self._expect_word("a state")
        if word not in _STATES:
            raise RuleError(place, f'"{word}" is not a state', f"Use one of {', '.join(_STATES)}")
        return Comparison(name, ResourceState(word), operator == "==")

    def _peek(self) -> str:
        return self._tokens[self._next][0] if self._next < len(self._tokens) else ""

    def _next_offset(self) -> int:
        return self._tokens[self._next][1] if self._next < len(self._tokens) else self._end

    def _expect(self, expected: str) -> None:
        """Consume the next token, and raise RuleError if it is not `expected`."""
        if self._peek() != expected:
            actual = f'"{self._peek()}"' if self._peek() else "the end"
            raise RuleError(self._next_offset(), f'expected "{expected}", but found {actual}', _EXAMPLE)
        self._next += 1

    def _expect_word(self, what: str) -> str:
        """Consume and return the next token if it is a word; otherwise raise a RuleError that `what` is missing."""
        word = self._peek()
        if not re.match(r"[A-Za-z_]", word):
            raise RuleError(self._next_offset(), f"{what} is missing", _EXAMPLE)
        self._next += 1
        return word


def _split_label(word: str, at: int) -> list[tuple[str, int]]:
    """Split a `word` such as `name:if` at its colon into (token, offset) pairs; `at` is the word's offset.

    In a resource such as `ip.fd00::7` a colon belongs to the name, which stays one token.
    """
    label, colon, rest = word.partition(":")
    if not colon or "." in label:
        return [(word, at)]
    parts = [(label, at), (":", at + len(label))]
    return [*parts, (rest, at + len(label) + 1)] if rest else parts
