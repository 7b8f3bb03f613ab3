"""Variables of cells that must not arrive as copies."""

from __future__ import annotations

import os
import pickle
from pathlib import Path
from typing import Any

import numpy as np

from rustray.maps.sent_variables import LARGE_BYTES, SentArrays


def sent(value: object) -> Any:
    no_session: Any = None  # these values are not stored
    return pickle.loads(SentArrays(no_session).dumps(value, None))


def test_an_imported_environ_is_the_environment_of_the_worker() -> None:
    assert sent({"environ": os.environ})["environ"] is os.environ


def test_a_large_view_of_a_file_is_never_taken_for_an_equal_array(tmp_path: Path) -> None:
    view = np.asarray(np.memmap(tmp_path / "data", "u1", "w+", shape=LARGE_BYTES))
    sent(view)[0] = 7
    assert view[0] == 7
