"""The messages between two nodes. Messages with further directions are in `client_node` and `node_head`."""

from typing import TYPE_CHECKING

from rustray._base.model.ids import ClientNumber, NodeNumber
from rustray._base.model.structs import Count, Id, Int
from rustray._base.wire.messages import union_of
from rustray._base.wire.messages.directions import NodeToNode, StoreToStore
from rustray._base.wire.messages.node_head import AnyToClient
from rustray._base.wire.messages.specs import Payload


class NeighbourHello(NodeToNode):
    """The first message of a channel: the number and epoch of the sender, and the number of the expected receiver."""

    number: NodeNumber
    epoch: Count
    expected: NodeNumber


class Accepted(NodeToNode):
    """The answer to `NeighbourHello`. The node has received this many messages on earlier channels."""

    received: Count


class Inspect(NodeToNode):
    """Answer the query `InspectWorker` of a client."""

    worker: ClientNumber
    client: ClientNumber
    request: Count


class AskNeeded(NodeToNode):
    """Which of these objects do you need? Their owner node is lost. The answer is `Needed`."""

    objects: list[Id]


class Needed(NodeToNode):
    """This node needs these objects."""

    objects: list[Id]


# -- relays between a client and a worker ------------------------------------------------------------------


class OpenRelay(NodeToNode):
    """Send `message` and a new relay to a client."""

    relay: Count
    client: ClientNumber
    message: AnyToClient


class RelayData(NodeToNode):
    """Bytes from one end of a relay to the other."""

    relay: Count
    data: bytes


class RelayCredit(NodeToNode):
    """The receiving process has read this many bytes."""

    relay: Count
    count: Count


class RelayStarted(NodeToNode):
    """The worker has started the task with this number."""

    relay: Count
    started: Count
    pid: Count


class EndRelay(NodeToNode):
    """One end of the relay has closed. `message` is the last message for the client."""

    relay: Count
    started: Count = 0
    message: AnyToClient | None = None


# -- channels that copy large objects ----------------------------------------------------------------------


class PullHello(NodeToNode):
    """The first message of a channel on which this node copies objects."""

    number: NodeNumber


class GetChunks(NodeToNode):
    """Send an object from this offset on. The answers have the same number."""

    number: Count
    object: Id
    start: Count


class ObjectChunk(NodeToNode):
    """The next bytes of the object. They follow as a separate batch, so that they are not copied."""

    number: Count
    data: bytes = b""


class ViaHello(NodeToNode):
    """The first message of a channel that the receiver passes on to the node `target`, beginning with `hello`."""

    target: NodeNumber
    hello: NeighbourHello | PullHello


class ChunksFailed(NodeToNode):
    """The object cannot be sent."""

    number: Count
    reason: str


# -- object stores -----------------------------------------------------------------------------------------


class AboutObject(StoreToStore):
    object: Id


class TakeOver(StoreToStore):
    """This node has received references from `giver`."""

    giver: NodeNumber
    objects: list[Id]


class TakenOver(StoreToStore):
    """The node `taker` now holds the objects whose references you sent."""

    taker: NodeNumber
    objects: list[Id]


class Borrow(StoreToStore):
    """A client of this node still uses these arguments."""

    client: ClientNumber
    objects: list[Id]


class WantAgain(AboutObject):
    """The nodes in `CopiesAt` did not have the object."""


class Unwant(AboutObject):
    """No client of this node waits for the object."""


class SmallValue(AboutObject):
    """A small value or an error. With a negative status there is no value, and `reason` may say why."""

    status: Int
    payload: Payload
    contains: list[Id]
    reason: str | None = None


class CopiesAt(AboutObject):
    """These nodes have a copy of the object."""

    nodes: list[NodeNumber]


class WantCopy(AboutObject):
    """This node wants to copy the object from you."""


class OfferCopy(AboutObject):
    """You can copy the object from this node."""

    size: Count
    contains: list[Id]


class CopyGone(AboutObject):
    """This node no longer has the copy that you want."""


class CreatedCopy(AboutObject):
    """This node has created the object. `holder` gets a reference, as in `Seal`."""

    size: Count
    holder: ClientNumber | None


class HaveCopy(AboutObject):
    """This node has a copy of the object now."""

    size: Count


class CopyEvicted(AboutObject):
    """This node has dropped its copy."""


class DropCopies(StoreToStore):
    """Your copies of these objects are no longer needed."""

    objects: list[Id]


class KeepCopy(AboutObject):
    """Your copy must stay, because other copies are gone."""


class CopyKept(AboutObject):
    """The copy of this node stays."""


class Evacuate(StoreToStore):
    """This node shuts down and has the only copies of these objects."""

    objects: list[Id]


if TYPE_CHECKING:
    AnyToStore = StoreToStore
else:
    AnyToStore = union_of(StoreToStore)


class StoreMessages(NodeToNode):
    """Messages of the object store."""

    messages: list[AnyToStore]
