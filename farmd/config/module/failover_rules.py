# SPDX-License-Identifier: Apache-2.0
"""Failover rules in SafeKit's language: text in, rules out. What they say to given resources is `modules.decisions`.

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
from farmd.model.resources import ResourceState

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
    """If the expression is true, the action is due."""

    label: str
    condition: Expression
    action: ModuleAction


def parse_rules(text: str, *, has_peer: bool = True) -> tuple[FailoverRule, ...]:
    """All rules of `text`. Raises RuleError at the first that cannot be read.

    `has_peer`: the module runs on one of two nodes, and what stands behind `remote.` is about the other one.
    """
    if len(text) > MAX_TEXT:
        raise RuleError(MAX_TEXT, f"the rules have more than {MAX_TEXT // 1024} KiB", "Shorten them")
    if text.lstrip().startswith("--Lua"):
        raise RuleError(
            0, "rules in Lua are not supported", "Write them as `label: if (tcp.web == down) then restart();`"
        )
    return tuple(_RuleParser(text, has_peer).rules())


def resources_of(expression: Expression) -> Iterator[str]:
    """The resources that an expression names, patterns included."""
    if isinstance(expression, Comparison):
        yield expression.resource
    else:
        for part in expression.parts:
            yield from resources_of(part)


def matches(pattern: str, name: str) -> bool:
    """Whether a resource `class.id` or `remote.class.id` is meant by a name in a rule."""
    if pattern.startswith(REMOTE) is not name.startswith(REMOTE):
        return False
    family, _, wanted = pattern.removeprefix(REMOTE).partition(".")
    found, _, ident = name.removeprefix(REMOTE).partition(".")
    return family == found and wanted in ("*", "?", ident)


class _RuleParser:
    """Recursive descent over a list of tokens."""

    def __init__(self, text: str, has_peer: bool) -> None:
        self._has_peer = has_peer
        self._tokens: list[tuple[str, int]] = []
        at = 0
        while at < len(text):
            token = _TOKEN.match(text, at)
            if token is None:
                raise RuleError(at, f"{text[at]!r} means nothing here", _EXAMPLE)
            if token.lastgroup != "space":
                self._tokens += _split_label(token[0], at) if token.lastgroup == "word" else [(token[0], at)]
            at = token.end()
        self._end = at
        self._next = 0

    def rules(self) -> Iterator[FailoverRule]:
        labels: set[str] = set()
        while self._next < len(self._tokens):
            at = self._tokens[self._next][1]
            label = self._word("a rule's name")
            if label in labels:
                raise RuleError(at, f'two rules are named "{label}"', "Give each a name of its own")
            labels.add(label)
            self._take(":")
            self._take("if")
            self._take("(")
            condition = self._any(0)
            self._take(")")
            self._take("then")
            yield FailoverRule(label, condition, self._action())

    def _action(self) -> ModuleAction:
        at = self._place()
        word = self._word("an action")
        if "." in word:
            raise RuleError(
                at,
                f'a rule cannot set "{word}": farmd itself decides between the nodes',
                "Leave the rule out, or use restart(), stopstart(), swap(), stop() or wait()",
            )
        known = [action.value for action in ModuleAction if action is not ModuleAction.NONE]
        if word not in known:
            raise RuleError(at, f'there is no action "{word}"', f"Use one of {', '.join(f'{one}()' for one in known)}")
        for one in "();":
            self._take(one)
        return ModuleAction(word)

    def _any(self, depth: int) -> Expression:
        return self._joined("||", partial(self._joined, "&&", self._one), depth)

    def _joined(self, operator: str, inner: Callable[[int], Expression], depth: int) -> Expression:
        parts = [inner(depth)]
        while self._peek() == operator:
            self._take(operator)
            parts.append(inner(depth))
        return parts[0] if len(parts) == 1 else Combination(operator, tuple(parts))

    def _one(self, depth: int) -> Expression:
        if depth > MAX_DEPTH:
            raise RuleError(
                self._place(), f"more than {MAX_DEPTH} parentheses within each other", "Write it as several rules"
            )
        if self._peek() == "!":
            self._take("!")
            return Combination("!", (self._one(depth + 1),))
        if self._peek() == "(":
            self._take("(")
            inner = self._any(depth + 1)
            self._take(")")
            return inner
        return self._comparison()

    def _comparison(self) -> Comparison:
        at = self._place()
        name = self._word("a resource such as tcp.web")
        if name.startswith(REMOTE) and not self._has_peer:
            cause = f'"{name}" is about the other one of two nodes, which only modules of mode mirror have'
            raise RuleError(at, cause, "Leave the rule out, or name a resource of this node")
        name = name.removeprefix("local.")
        if name == "cluster":
            self._take("(")
            self._take(")")
            name = CLUSTER
        elif name.removeprefix(REMOTE).count(".") < 1 or name.endswith("."):
            raise RuleError(at, f'"{name}" is not a resource', "Write class.id, such as tcp.web, ip.* or module.?")
        operator, place = self._peek(), self._place()
        if operator not in ("==", "!="):
            raise RuleError(place, f'after "{name}" there is no == or !=', f"Write ({name} == down)")
        self._take(operator)
        place = self._place()
        word = self._word("a state")
        if word not in _STATES:
            raise RuleError(place, f'"{word}" is not a state', f"Use one of {', '.join(_STATES)}")
        return Comparison(name, ResourceState(word), operator == "==")

    def _peek(self) -> str:
        return self._tokens[self._next][0] if self._next < len(self._tokens) else ""

    def _place(self) -> int:
        return self._tokens[self._next][1] if self._next < len(self._tokens) else self._end

    def _take(self, expected: str) -> None:
        if self._peek() != expected:
            found = f'"{self._peek()}"' if self._peek() else "the end"
            raise RuleError(self._place(), f'expected "{expected}", but found {found}', _EXAMPLE)
        self._next += 1

    def _word(self, what: str) -> str:
        word = self._peek()
        if not re.match(r"[A-Za-z_]", word):
            raise RuleError(self._place(), f"{what} is missing", _EXAMPLE)
        self._next += 1
        return word


def _split_label(word: str, at: int) -> list[tuple[str, int]]:
    """`name:if` is a label, a colon and a word; in a resource such as `ip.fd00::7` a colon belongs to the name."""
    label, colon, rest = word.partition(":")
    if not colon or "." in label:
        return [(word, at)]
    parts = [(label, at), (":", at + len(label))]
    return [*parts, (rest, at + len(label) + 1)] if rest else parts
