# SPDX-License-Identifier: Apache-2.0
"""How a test expects an error of the catalogue: by its kind and values, not by its words."""

from contextlib import contextmanager

import pytest

from farmd.base.errors import FarmError


@contextmanager
def raises_kind(kind, /, **values):
    """The block raises an error of this kind, with at least these values. Yields what `pytest.raises` does."""
    __tracebackhide__ = True
    with pytest.raises(FarmError) as caught:
        yield caught
    assert_kind(caught.value, kind, **values)


def assert_kind(error, kind, /, **values):
    """`error` has the code and the class of `kind`, and these values. Paths and addresses may be given as such."""
    __tracebackhide__ = True
    assert kind.matches(error), f"expected {kind.code}, got {getattr(error, 'finding', '') or 'no code'}: {error}"
    assert isinstance(error, kind.raises), f"expected {kind.raises.__name__}, got {type(error).__name__}: {error}"
    expected = kind(**values).values
    found = {name: error.values[name] for name in expected if name in error.values}
    assert found == expected, f"expected {expected}, got {dict(error.values)}"


@contextmanager
def raises_variant(kind, /, **values):
    """As `raises_kind`, but no other variant of the code passes."""
    __tracebackhide__ = True
    with pytest.raises(FarmError) as caught:
        yield caught
    assert_variant(caught.value, kind, **values)


def assert_variant(error, kind, /, **values):
    """As `assert_kind`, but no other variant of the code passes."""
    __tracebackhide__ = True
    assert_kind(error, kind, **values)
    assert str(error) == str(kind.error(**error.values)), f"another variant of {kind.code}: {error}"
