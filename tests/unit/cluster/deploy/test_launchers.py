"""Launchers read their configuration, and describe the state of their nodes in words."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from rustray._cluster.deploy import launchers
from rustray._cluster.deploy.launchers import ClusterAccess, LaunchTarget, Slurm, Ssh, reason_text, run
from rustray.errors import ClusterStartError, OptionError
from tests.support import NEVER_S

MEMBERSHIP = ClusterAccess("work-1234", ["head:6380"], "/home/me/.rustray/work-1234", tls=True)


def test_job_script() -> None:
    script = Slurm(
        LaunchTarget("slurm", "gpu", ["--comment=two words"], "module load python", "/env/bin/python"),
        MEMBERSHIP,
    )
    assert (
        script.script().partition("# srun")[0]
        == """\
#!/bin/bash
#SBATCH --job-name=rustray-work-1234-gpu
#SBATCH --signal=B:USR1@90
#SBATCH --output=/home/me/.rustray/work-1234/slurm-%j.log
#SBATCH '--comment=two words'
# Slurm sends USR1 90 s before the time limit. Then the node finishes its tasks.
module load python
export RUSTRAY_JOB_TIMES=$(SLURM_TIME_FORMAT=%s squeue --noheader --jobs=$SLURM_JOB_ID --format='%S %e')
set -- /env/bin/python -m rustray start --address head:6380 \
--token-file /home/me/.rustray/work-1234/token \
--tls-dir /home/me/.rustray/work-1234/tls --labels launched=slurm-$SLURM_JOB_ID --block
[ "$SLURM_JOB_NUM_NODES" -gt 1 ] || exec "$@"
"""
    )


@pytest.mark.parametrize(
    ("reason", "text"),
    [
        ("Resources", "waiting for free machines (Resources)"),
        (
            "(ReqNodeNotAvail, UnavailableNodes:n1)",
            "the requested machines are not available (ReqNodeNotAvail)",
        ),
        ("AssocGrpCpuLimit", "you have reached a limit of your account or partition (AssocGrpCpuLimit)"),
        ("SomethingNew", "SomethingNew"),
        ("None", ""),
    ],
)
def test_reasons_of_slurm_in_words(reason: str, text: str) -> None:
    assert reason_text(reason) == text


def test_ssh_needs_valid_hosts() -> None:
    for on in ("ssh:", "ssh:-oProxyCommand=x", "ssh:a,-b"):
        with pytest.raises(OptionError):
            Ssh(LaunchTarget(on), MEMBERSHIP)


def test_programs_get_no_variables_of_the_own_job(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SLURM_MEM_PER_NODE", "SLURM_CONF", "CUDA_VISIBLE_DEVICES", "RUSTRAY_TOKEN"):
        monkeypatch.setenv(name, "1")
    variables = run(["env"]).split()
    assert {"SLURM_CONF=1"} == {
        line for line in variables if line.startswith(("SLURM_", "CUDA_", "RUSTRAY_TOKEN"))
    }


def test_programs_that_hang_or_fail_are_errors() -> None:
    with pytest.raises(ClusterStartError, match="within"):
        run(["sleep", "60"], timeout=0.1)
    with pytest.raises(ClusterStartError, match="no such queue"):
        run(["sh", "-c", "echo no such queue >&2; exit 3"])
    with pytest.raises(ClusterStartError, match="installed"):
        run(["/missing/sbatch"])
    # A process that the command leaves behind, such as a shared connection of ssh, must not delay the result.
    pid, text = run(["sh", "-c", "sleep 600 & echo $!; cat"], timeout=NEVER_S, data=b"text").split()
    os.kill(int(pid), signal.SIGKILL)
    assert text == "text"


def test_failed_jobs_are_explained_with_the_address_in_their_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = {"sinfo": "10.1.0.7\n", "squeue": "8|RUNNING|1|1|N/A|None\n"}
    monkeypatch.setattr(launchers, "run", lambda command: answers[command[0]])
    monkeypatch.setattr(launchers, "reachable_host", {"10.1.0.7:9": "10.1.0.1"}.get)
    (tmp_path / "slurm-8.log").write_text("loading\nNo head answers at 198.51.100.1:6380.\n")
    slurm = Slurm(LaunchTarget("slurm"), ClusterAccess("id", ["198.51.100.1:6380"], str(tmp_path), tls=True))
    assert slurm.nodes({})[0].reason == "No head answers at 198.51.100.1:6380."
    printed, advice, _log = slurm.explain_failure()
    assert "No head answers" in printed and advice.endswith("--host 10.1.0.1")
