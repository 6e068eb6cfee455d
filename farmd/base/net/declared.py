# SPDX-License-Identifier: Apache-2.0
"""The bases of calls and events between farmd's processes. Sender and receiver use the same class:

    class SetHost(EngineCall[None], name="host"):
        serves: bool

The other end may run another release. So no key goes away or changes its meaning, and a new field has a default.
To rename a field, give it its old key as a `WireName`. `tests/released/messages` has the bytes that must not change.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from types import NoneType
from typing import Any, ClassVar, Generic, Self, TypeVar, cast, dataclass_transform, get_args

from farmd.base.net.codec import from_json, to_json
from farmd.base.net.rpc_format import Message

Reply = TypeVar("Reply")


@dataclass_transform(frozen_default=True)
class Declared:
    """A subclass without a `name` is a family of messages. Its subclasses with a `name` are frozen dataclasses."""

    TAG: ClassVar[str] = "type"
    """The key under which the family's messages have their names."""
    IS_STRICT: ClassVar[bool] = False
    """Whether decoding also checks the type of each integer, string and boolean. See `from_json`."""
    NAME: ClassVar[str]
    FAMILY: ClassVar[dict[str, Any]]

    def __init_subclass__(cls, name: str = "") -> None:
        """Register a subclass with a `name` as a message of its family; one without a name starts a new family."""
        super().__init_subclass__()
        if name:
            cls.NAME = name
            cls.FAMILY[name] = dataclass(frozen=True)(cls)
        else:
            cls.FAMILY = {}

    def encode(self) -> Message:
        """Return the message as JSON data: its name and its fields."""
        return {self.TAG: self.NAME, **to_json(self)}

    @classmethod
    def decode(cls, data: Mapping[str, Any], name: str = "") -> Self | None:
        """Parse `data` as a message of this family; None if this release does not know the message's name.

        The name is `name`, or if that is empty the value of `data` under `TAG`. Raises KeyError, TypeError or
        ValueError for bad fields.
        """
        kind = cls.FAMILY.get(name or data[cls.TAG])
        return None if kind is None else cast(Self, from_json(kind, data, is_strict=cls.IS_STRICT))

    @classmethod
    def handled_by(cls, handle: Callable[[Self], None]) -> dict[str, Callable[[Message], None]]:
        """Return an entry for a table of handlers that decodes this kind of message and passes it to `handle`."""
        return {cls.NAME: lambda data: handle(from_json(cls, data, is_strict=cls.IS_STRICT))}


class DeclaredCall(Declared, Generic[Reply]):
    """A message that gets an answer: None, an object, or a single value under `reply_key`."""

    TAG = "ask"
    _REPLY: ClassVar[Any]
    _REPLY_KEY: ClassVar[str]

    def __init_subclass__(cls, name: str = "", reply_key: str = "") -> None:
        """Register the call, and record the type of its reply and the key under which the reply is sent."""
        super().__init_subclass__(name)
        (cls._REPLY,) = get_args(vars(cls)["__orig_bases__"][0])
        cls._REPLY_KEY = reply_key

    async def send(self, ask: Callable[..., Awaitable[Any]], *fds: int, **options: float) -> Reply:
        """Send this call with `ask` (`Line.ask` or a wrapper of it), and return the decoded reply.

        The file descriptors `fds` travel with the call. `options`, such as a timeout, are passed on to `ask`.
        """
        return self.read_reply(await ask(self.NAME, *fds, **options, **to_json(self)))

    def reply(self, answer: Reply) -> Message:
        """Convert `answer` to the JSON reply that the called process sends."""
        data: Message = to_json(answer, self._REPLY)
        return {self._REPLY_KEY: data} if self._REPLY_KEY else data

    def read_reply(self, data: Message) -> Reply:
        """Convert the JSON reply `data` to this call's reply type. The inverse of `reply`."""
        if self._REPLY is NoneType:
            return cast(Reply, None)
        return cast(Reply, from_json(self._REPLY, data[self._REPLY_KEY] if self._REPLY_KEY else data))
