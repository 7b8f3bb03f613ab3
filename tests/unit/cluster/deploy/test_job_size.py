"""The size of a job is read from the options of sbatch. What they leave open stays unknown."""

import pytest

from rustray._cluster.deploy.job_size import requested_size

MB = 1 << 20


@pytest.mark.parametrize(
    ("options", "size"),
    [
        ("--partition=gpu -t 5 --comment=x --mem-bind=local", {}),
        ("--cpus-per-task=4 --mem=1000", {"CPU": 4, "memory": 700 * MB}),
        ("-c2 -c 8 --mem 10gb", {"CPU": 8, "memory": 7168 * MB}),
        ("-c2 --ntasks-per-node=5 --mem-per-cpu=100M", {"CPU": 10, "memory": 700 * MB}),
        ("-c2 -n4 -N1", {"CPU": 8}),
        ("-c2 -n4 --mem-per-cpu=1G", {}),
        ("-c2 --exclusive --mem=0", {}),
        ("--gres=gpu", {"GPU": 1}),
        ("--gres=tmp:10G,gpu:a100:2,gpumem:20g", {"GPU": 2}),
        ("--gres=gpu:0", {}),
        ("--gpus=a100:2 --cpus-per-gpu=3 --mem-per-gpu=500", {"GPU": 2, "CPU": 6, "memory": 700 * MB}),
        ("--gpus=8 --gpus-per-node=4", {"GPU": 4}),
        ("--gpus-per-task=1 --ntasks-per-node=4", {"GPU": 4}),
    ],
)
def test_size(options: str, size: dict[str, float]) -> None:
    assert requested_size(options.split()) == size
