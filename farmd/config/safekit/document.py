# SPDX-License-Identifier: Apache-2.0
"""Parses `userconfig.xml` into a tree of elements with their places, and fills in macros. `reader` interprets it.

The parser is expat. `<!DOCTYPE safe>` is fine; a document type with a subset, and entities, are refused, so no text can
grow and no file is read. Everything is bounded.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from xml.parsers import expat
from xml.sax.saxutils import escape, quoteattr

from farmd.config import spellings
from farmd.config.module.values import MIRROR_PORT

MAX_BYTES = 512 * 1024
MAX_DEPTH = 20
MAX_ELEMENTS = 5000
_MACRO = re.compile(r"%([A-Za-z_][A-Za-z0-9_]{0,63})%")
_MAX_MACROS = 10
"""The most levels of macros whose values name other macros."""
_VIP = "VIRTUAL_IP"
"""The macro for a VIP that the file leaves empty, as published packages for mirrors do."""
_SERVICES = "SERVICES"
"""Units that a package starts, if it has this macro."""
_DIRECTORY = "DIRECTORY"
"""The macro for the only replicated directory: published packages name that of another distribution."""
_PORT = "PORT"
"""The macro for the port of a farm whose file has no rule, or leaves its port empty."""
_NODES, PORT_MACRO = "NODES", "MIRROR_PORT"
"""Macros for what no package says of a mirror: its two nodes in a larger farm, and their port."""


class XmlError(Exception):
    """Something wrong in the file, with its place: line and column from 1."""

    def __init__(self, line: int, column: int, cause: str, next_step: str) -> None:
        super().__init__(cause)
        self.line = line
        self.column = column
        self.cause = cause
        self.next_step = next_step


@dataclass(slots=True)
class SafeElement:
    """An element: attributes with macros filled in, and where it begins."""

    name: str
    attributes: dict[str, str]
    line: int
    column: int
    children: list[SafeElement] = field(default_factory=list)
    text: str = ""
    text_line: int = 0
    """Where its text begins."""
    empty: dict[str, str] = field(default_factory=dict)
    """Attributes that are empty because of a macro -> the macro."""

    def validation_error(self, cause: str, next_step: str) -> XmlError:
        """Return an error at this element's place."""
        return XmlError(self.line, self.column, cause, next_step)

    def children_named(self, name: str) -> list[SafeElement]:
        """Return this element's direct children with the tag `name`."""
        return [child for child in self.children if child.name == name]

    def first(self, name: str) -> SafeElement | None:
        """Return this element's first direct child with the tag `name`, or None."""
        return next(iter(self.children_named(name)), None)

    def walk(self) -> Iterator[SafeElement]:
        """Yield this element and all its descendants, in the file's order."""
        yield self
        for child in self.children:
            yield from child.walk()


def parse_xml(text: str) -> SafeElement:
    """Parse the XML `text`, and return its root element.

    Raises XmlError if it is malformed, too large, or defines entities.
    """
    if len(text) > MAX_BYTES:
        raise XmlError(1, 1, f"the file has more than {MAX_BYTES // 1024} KiB", "Check that this is a userconfig.xml.")
    reader = _TreeReader()
    try:
        reader.parser.Parse(text.encode(), True)
    except expat.ExpatError as error:
        cause = f"this is not XML: {expat.errors.messages.get(error.code, str(error))}"
        raise XmlError(error.lineno, error.offset + 1, cause, "Correct it.") from None
    assert reader.root is not None
    return reader.root


class _TreeReader:
    """Builds a tree of `SafeElement` from expat's events."""

    def __init__(self) -> None:
        self.root: SafeElement | None = None
        self._open: list[SafeElement] = []
        self._count = 0
        self.parser = parser = expat.ParserCreate("utf-8")
        parser.StartDoctypeDeclHandler = self._on_doctype
        parser.EntityDeclHandler = self._on_entity
        parser.StartElementHandler = self._on_start_tag
        parser.EndElementHandler = self._on_end_tag
        parser.CharacterDataHandler = self._on_text

    def _validation_error(self, cause: str, next_step: str) -> XmlError:
        return XmlError(self.parser.CurrentLineNumber, self.parser.CurrentColumnNumber + 1, cause, next_step)

    def _on_doctype(self, name: str, system: str | None, public: str | None, subset: bool) -> None:
        """Refuse a document type that has an internal subset or refers to an external one."""
        if subset or system or public:
            raise self._validation_error(
                "the document type has definitions of its own", "Write <!DOCTYPE safe>, or nothing."
            )

    def _on_entity(self, *_: object) -> None:
        """Refuse any entity declaration, which could expand without bound or read files."""
        raise self._validation_error("entities are not allowed", "Write the text itself, or a <macro>.")

    def _on_start_tag(self, name: str, attributes: dict[str, str]) -> None:
        """Open a new element below the current one. Raise XmlError if there are too many, or they nest too deeply."""
        self._count += 1
        if self._count > MAX_ELEMENTS or len(self._open) >= MAX_DEPTH:
            raise self._validation_error(
                "there are too many elements, or they are nested too deeply", "Check that this is a userconfig.xml."
            )
        parser = self.parser
        element = SafeElement(name, attributes, parser.CurrentLineNumber, parser.CurrentColumnNumber + 1)
        if self._open:
            self._open[-1].children.append(element)
        else:
            self.root = element
        self._open.append(element)

    def _on_end_tag(self, _: str) -> None:
        self._open.pop()

    def _on_text(self, text: str) -> None:
        element = self._open[-1]
        if not element.text:
            element.text_line = self.parser.CurrentLineNumber
        element.text += text


def fill_macros(root: SafeElement, given: Mapping[str, str], environment: Mapping[str, str]) -> dict[str, str]:
    """Replace each `%NAME%` in the tree `root` in place, and return the macros with their values.

    The values in `given` override the file's, and those override `environment`. A given VIP, directory or port that the
    file has no element for adds that element. Raises XmlError for an undefined macro, also in `given`.
    """
    lacking = _macros_for_missing_elements(root)
    _add_missing_elements(root, [name for name in lacking if given.get(name)])
    macros = _file_macros(root)
    given = {name: value for name, value in given.items() if value or name not in lacking}
    if unknown := [name for name in given if name not in macros]:
        known = ", ".join({**macros, **lacking}) or "none"
        raise root.validation_error(f'there is no macro "{unknown[0]}"', f"The file's macros are {known}.")
    if _SERVICES in given:
        # Packages name the process as it is called where they were made, such as mysqld. Here it may be mariadbd.
        for element in root.walk():
            if element.name == "proc" and element.attributes.get("name") in (macros[_SERVICES], f"%{_SERVICES}%"):
                element.attributes |= {"name": f"%{_SERVICES}%", "service": "yes"}
    macros |= given
    fill = _MacroFiller(macros, environment).fill
    for element in root.walk():
        if element.name == "macro":
            continue
        for name, value in element.attributes.items():
            element.attributes[name] = filled = fill(value, element)
            if not filled and (macro := _MACRO.search(value)):
                element.empty[name] = macro[1]
        if element.name == "failover":
            element.text = fill(element.text, element)
    return macros


def own_macros(root: SafeElement) -> dict[str, str]:
    """Return all macros that `--set` can give the tree `root`, with the values that the file has for them."""
    return _macros_for_missing_elements(root) | _file_macros(root)


def _macros_for_missing_elements(root: SafeElement) -> dict[str, str]:
    """Return an empty macro for each of VIP, directory and port whose element the tree `root` needs but lacks.

    Generic packages leave those out, for their users to add in SafeKit's console.
    """
    names = {element.name for element in root.walk()}
    modes = {_mode(service) for service in root.children_named("service")}
    lacks = {
        _VIP: "virtual_addr" not in names,
        _DIRECTORY: "replicated" not in names and "mirror" in modes,
        _PORT: "rule" not in names and "farm" in modes,
    }
    defined = {macro.attributes.get("name") for macro in root.children_named("macro")}
    return {name: "" for name, is_lacking in lacks.items() if is_lacking and name not in defined}


def _add_missing_elements(root: SafeElement, macros: Sequence[str]) -> None:
    """Add to each `<service>` in `root` the VIP, directory or rule element that each of `macros` stands for."""
    elements = {
        _VIP: ("vip/interface_list/interface/real_interface/virtual_addr", {"addr": ""}),
        _DIRECTORY: ("rfs/replicated", {"dir": ""}),
        _PORT: ("vip/loadbalancing_list/group/rule", {"port": "", "proto": "tcp", "filter": "on_addr"}),
    }
    for service in root.children_named("service"):
        for path, attributes in map(elements.__getitem__, macros):
            element = service
            for name in path.split("/"):
                if (child := element.first(name)) is None:
                    element.children.append(child := SafeElement(name, {}, service.line, service.column))
                element = child
            element.attributes |= attributes


def _mode(service: SafeElement) -> str:
    return spellings.word(service.attributes.get("mode", ""))


def _file_macros(root: SafeElement) -> dict[str, str]:
    """Return the macros of the tree `root` with their values.

    Attributes that packages leave open (VIP, port, only directory, a mirror's nodes) become macros, too: the tree is
    changed to refer to them.
    """
    macros = {
        macro.attributes.get("name", ""): macro.attributes.get("value", "") for macro in root.children_named("macro")
    }
    for element in root.walk():
        if element.name == "virtual_addr" and not element.attributes.get("addr"):
            element.attributes["addr"] = f"%{_VIP}%"
            macros.setdefault(_VIP, "")
        if element.name == "rule" and element.attributes.get("port") == "" and element.attributes.get("proto") != "arp":
            element.attributes["port"] = f"%{_PORT}%"
            macros.setdefault(_PORT, "")
    replicated = [element for element in root.walk() if element.name == "replicated"]
    if len(replicated) == 1 and _DIRECTORY not in macros:
        macros[_DIRECTORY] = replicated[0].attributes.get("dir", "")
        replicated[0].attributes["dir"] = f"%{_DIRECTORY}%"
    for service in (candidate for candidate in root.children_named("service") if _mode(candidate) == "mirror"):
        macros = {_NODES: "", PORT_MACRO: str(MIRROR_PORT)} | macros
        service.attributes |= {"nodes": f"%{_NODES}%", "port": f"%{PORT_MACRO}%"}
    return macros


class _MacroFiller:
    """Substitutes macros for `%NAME%`, up to `MAX_BYTES` in the whole file: else a few lines could fill the memory."""

    def __init__(self, macros: Mapping[str, str], environment: Mapping[str, str]) -> None:
        self._known = {**environment, **macros}
        self._left = MAX_BYTES

    def fill(self, text: str, where: SafeElement) -> str:
        """Return `text` with its macros expanded, also nested ones. Raises XmlError at the element `where`."""

        def value(match: re.Match[str]) -> str:
            """Return the value of the matched macro. Raise XmlError if it is unknown, or the size limit is exceeded."""
            name = match[1]
            if name not in self._known:
                cause, step = f'there is no macro "{name}"', f'Add <macro name="{name}" value="..."/>.'
                raise where.validation_error(cause, step)
            self._left -= len(self._known[name])
            if self._left < 0:
                cause = f"the values of macros have more than {MAX_BYTES // 1024} KiB"
                raise where.validation_error(cause, "Give them shorter ones.")
            return self._known[name]

        for _ in range(_MAX_MACROS):
            if not _MACRO.search(text):
                return text
            text = _MACRO.sub(value, text)
        raise where.validation_error("its macros name each other in a circle", "Give one of them a value.")


def render_xml(element: SafeElement, depth: int = 0) -> str:
    """Serialize the tree `element` as XML, indented by `depth` levels. A module's scripts find it as `safeconf.xml`."""
    attributes = "".join(f" {name}={quoteattr(value)}" for name, value in element.attributes.items())
    indent = "  " * depth
    inner = "".join(render_xml(child, depth + 1) for child in element.children)
    text = escape(element.text.strip())
    if not inner and not text:
        return f"{indent}<{element.name}{attributes}/>\n"
    return f"{indent}<{element.name}{attributes}>{text}\n{inner}{indent}</{element.name}>\n"
