"""The user's key-value pairs survive the stop and the start of a named cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

import rustray
from rustray._base.model.ids import WORKSPACE_PREFIX
from rustray.errors import RustRayError


@pytest.fixture(autouse=True)
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("RUSTRAY_DATA_DIR", str(tmp_path))
    return tmp_path


def pairs(namespace: str = "lab") -> dict[str, bytes | None]:
    return {key: rustray.kv.get(key, namespace=namespace) for key in rustray.kv.keys(namespace=namespace)}


@pytest.mark.parametrize("heads", [1, 3])
def test_only_the_users_pairs_survive(heads: int, data: Path) -> None:
    own = {"epoch": b"12", "large": bytes(2 << 20), "last": b""}
    cluster = rustray.clusters.start("pairs", num_cpus=1, heads=heads)
    try:
        with rustray.init("pairs", runtime_env={"env_vars": {"SERVICE": "made-up-key"}}):
            for key, value in (own | {f"{WORKSPACE_PREFIX}w/options": b"{}"}).items():
                rustray.kv.put(key, value, namespace="lab")
            rustray.kv.put("of this job", b"1")
            cluster.stop()
        files = [file for file in data.rglob("*") if file.is_file()]
        assert {file.stat().st_mode & 0o777 for file in files} == {0o600}
        assert not any(b"made-up-key" in file.read_bytes() for file in files)
        rustray.clusters.start("pairs", nodes=0, heads=heads).stop()  # no program connects

        cluster = rustray.clusters.start("pairs", num_cpus=1)
        with rustray.init("pairs"):
            assert (pairs(), rustray.kv.keys()) == (own, [])
            for key in own:
                rustray.kv.delete(key, namespace="lab")
        cluster.stop()

        cluster = rustray.clusters.start("pairs", num_cpus=1)
        with rustray.init("pairs"):
            assert pairs() == {}
    finally:
        cluster.stop()


def test_a_damaged_file_stays_and_is_named(data: Path) -> None:
    file = data / "kv/pairs/epoch-0000000001-leader"
    file.parent.mkdir(parents=True)
    file.write_bytes(b"\x82\xa6form")
    with pytest.raises(RustRayError, match=f"pairs in {file} cannot be read"):
        rustray.clusters.start("pairs", nodes=0)
    assert file.exists()
