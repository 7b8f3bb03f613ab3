"""comm: workers send the messages of widgets to the notebook. See `console.cells`."""

from __future__ import annotations

import comm
from comm.base_comm import BaseComm

from rustray.integrations import host


def set_up_worker() -> None:
    class TaskComm(BaseComm):
        def publish_msg(
            self,
            msg_type: str,
            data: object = None,
            metadata: object = None,
            buffers: object = None,
            **others: object,
        ) -> None:
            content = {"comm_id": self.comm_id, "data": data or {}, "metadata": metadata or {}}
            host.publish(msg_type, {**content, "buffers": buffers or [], **others})

    comm.create_comm = TaskComm
