"""The votes of the real PySyncObj, with a head's journal. The simulation cannot test them: it has its own Raft."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

from rustray._cluster.consensus.pysyncobj import Raft, SyncObjConf, TCPNode, Transport
from rustray._cluster.consensus.snapshot import HeadFolder

OWN, FIRST, SECOND = "127.0.0.1:1", "127.0.0.1:3", "127.0.0.1:5"


def votes_after_a_start(path: Path, candidate: str, term: int) -> bool:
    """Start a head from its folder, and return whether it gives its vote to the candidate."""
    transport = Mock(spec=Transport)
    with closing(HeadFolder(path, OWN, [FIRST, SECOND], segment_bytes=1 << 16)) as folder:
        Raft(
            folder,
            SyncObjConf(autoTick=False),
            snapshots=Mock(),
            make_transport=lambda *_arguments: transport,
            on_entry=Mock(),
        )
        (receive,) = transport.setOnMessageReceivedCallback.call_args.args
        request = {"type": "request_vote", "term": term, "last_log_term": 0, "last_log_index": 1}
        receive(TCPNode(candidate), request)
    return any(call.args[1]["type"] == "response_vote" for call in transport.send.call_args_list)


def test_a_restarted_head_does_not_vote_twice_in_one_term(tmp_path: Path) -> None:
    assert votes_after_a_start(tmp_path, FIRST, term=5)
    assert not votes_after_a_start(tmp_path, SECOND, term=5)
    assert not votes_after_a_start(tmp_path, SECOND, term=4)
    assert votes_after_a_start(tmp_path, SECOND, term=6)
