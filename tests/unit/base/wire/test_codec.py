"""Messages arrive with their values and types, and wrong fields never reach a handler."""

import math
import os
import subprocess
import sys

import numpy as np
import pytest

from rustray._base.model.exits import ExitKind
from rustray._base.model.ids import ClientNumber
from rustray._base.model.structs import Amount, Count, Id, Text
from rustray._base.wire.codec import decoder_of, encode
from rustray._base.wire.messages import Dispatcher, FieldError, Invalid, Message, client_node, node_head


class ToTest(Message):
    pass


class Checked(ToTest):
    count: Count = 0
    amount: Amount = 0.0
    text: Text = ""
    oid: Id = bytes(16)
    client: ClientNumber = ClientNumber(0)


class Free(ToTest):
    path: str
    number: int
    sizes: dict[bytes, tuple[int, float]]


class Elsewhere(Message):
    pass


def travel(*messages):
    return decoder_of(ToTest).decode(memoryview(encode(messages)))


@pytest.mark.parametrize("path", ["plain", os.fsdecode(b"caf\xe9")])
@pytest.mark.parametrize("number", [1, -(10**30)])
def test_values_that_message_pack_lacks_arrive_too(path, number):
    messages = [Free(path, number, {b"\xff": (1, math.inf)}), Checked(text="é\n")]
    assert travel(*messages) == messages


@pytest.mark.parametrize(
    "fields",
    [
        {"count": -1},
        {"count": 1 << 63},
        {"count": 1 << 70},
        {"count": True},
        {"amount": math.nan},
        {"amount": math.inf},
        {"text": "\udc80"},
        {"text": b""},
        {"oid": b"short"},
        {"oid": "A" * 22 + "=="},
        {"client": 1 << 48},
    ],
)
def test_a_wrong_field_spoils_only_its_own_message(fields):
    first, wrong, last = travel(Checked(1), Checked(**fields), Checked(2))
    assert (first, last) == (Checked(1), Checked(2))
    assert type(wrong.unchecked) is Checked
    with pytest.raises(FieldError, match=f"at `{next(iter(fields))}`"):
        Dispatcher()(wrong)


class Word(str):
    pass


@pytest.mark.parametrize("path", ["plain", "\udce9"])
@pytest.mark.parametrize("text", [Word, np.str_])
def test_scalars_of_numpy_and_of_subclasses_arrive_as_built_in_values(path, text):
    (message,) = travel(Free(text(path), np.int64(3), {b"": (np.uint8(1), np.float64(0.5))}))
    assert message == Free(path, 3, {b"": (1, 0.5)}) and type(message.path) is str


@pytest.mark.parametrize("reason", ["died", "died in \udcff"], ids=["MessagePack", "marshal"])
def test_the_member_of_an_enum_arrives_as_itself(reason):
    body = encode([client_node.LeaseLost(1, ExitKind.OUT_OF_MEMORY, reason)])
    [message] = decoder_of(client_node.NodeToClient).decode(body)
    assert message.kind is ExitKind.OUT_OF_MEMORY


def test_other_objects_cannot_be_sent():
    with pytest.raises(TypeError, match="cannot contain an object"):
        travel(Checked(object()))


@pytest.mark.parametrize("name", ["UsageSample", "ActorFailed"])
def test_a_message_that_checks_itself_does_not_spoil_its_frame(name):
    decoder = decoder_of(node_head.UsageSample, client_node.ActorFailed)
    (message,) = decoder.decode(encode([{"type": name, "actor": bytes(16), "error": b"?"}]))
    assert type(message) is Invalid


def test_a_message_of_another_direction_is_invalid():
    assert travel(Elsewhere()) == [Invalid("Elsewhere", "there is no message 'Elsewhere' here")]


@pytest.mark.parametrize(
    "body", [b"", b"\x01", b"\x92\x01", b"[\x05", b"\x91" * 100_000, b"\x91\x81\x80\x01"], ids=len
)
def test_bytes_that_are_not_a_list_raise(body):
    with pytest.raises(ValueError):
        decoder_of(ToTest).decode(body)


def test_messages_can_be_created_without_msgspec():
    code = """
import pickle, sys
sys.modules["msgspec"] = None
import rustray, rustray._base.wire.frames
from rustray._base.wire.messages import Invalid
message = pickle.loads(pickle.dumps(Invalid("name", problem="text")))
assert (message.name, message.problem, message.unchecked) == ("name", "text", None)
"""
    subprocess.run([sys.executable, "-c", code], check=True)
