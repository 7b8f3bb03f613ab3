"""The directions of messages. A message that is passed on without a change has several directions."""

from rustray._base.wire.messages import Message


class ClientToNode(Message):
    """From a driver or worker to its node."""


class NodeToClient(Message):
    """From a node to a driver or worker. The head and other nodes send these messages inside `ToClient`."""


class NodeToHead(Message):
    """From a node to the leading head."""


class Acknowledged(NodeToHead):
    """From a node to the leading head, which must not miss them.

    They are sent inside `Numbered`. The node sends them again after each reconnection, until the head acknowledges
    them.
    """

    is_ordered = False
    """Whether the head handles the message at once, even if earlier messages of the node wait for their commits. The
    log keeps the order of such changes, and a read sees each change that was answered."""


class Reported(NodeToHead):
    """From a node to the leading head. They do not change the replicated state.

    The node does not send them again after a lost connection, because its next `Join` reports the same content.
    """


class HeadToNode(Message):
    """From the leading head to a node."""


class NodeToNode(Message):
    """From a node to another node. They arrive in order, and each arrives once."""


class StoreToStore(Message):
    """Between the object stores of two nodes, inside `StoreMessages`. "You" is the receiver."""
