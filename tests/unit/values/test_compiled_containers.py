"""The objects inside a frozendict, a t-string or another compiled container have paths, as those in a tuple have."""

import builtins
import contextvars

import pytest

from rustray._values.inventory import Inventory, objects_in
from rustray._values.links import identity_keys

FIRST, SECOND = contextvars.ContextVar("first"), contextvars.ContextVar("second")


def in_context(log):
    """A `Context` is a compiled mapping, whose values are in a tree of hidden nodes."""
    context = contextvars.Context()
    context.run(FIRST.set, log)
    context.run(SECOND.set, ["other"])
    return context


HOLDERS = {"a t-string": lambda log: t"{[1]} {log}", "a compiled mapping": in_context}
if hasattr(builtins, "frozendict"):
    HOLDERS["a frozendict"] = lambda log: builtins.frozendict(other=[1], log=log)


@pytest.mark.parametrize("name", HOLDERS)
def test_a_path_leads_to_the_counterpart(name):
    own, other = ["log"], ["log"]
    holder = HOLDERS[name](own)
    assert id(own) in objects_in([holder])
    path = Inventory({"holder": holder}).path_of(own)
    assert Inventory({"holder": HOLDERS[name](other)}).follow(path) is other


def test_the_keys_of_a_frozendict_count():
    class Site:
        pass

    site = Site()
    assert list(identity_keys(getattr(builtins, "frozendict", dict)({site: 1}))) == [site]
