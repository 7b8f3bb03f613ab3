"""Named clusters on this machine. They keep running when the program that started them ends.

The commands `rustray` and `jupyter rustray`, the Jupyter server and notebooks use the same registry. So each of them
can show and stop all clusters.

Examples
--------
>>> cluster = rustray.clusters.start("work", nodes=2)
>>> rustray.init("work")            # in this or any other program or notebook of the same user
>>> rustray.clusters.list()
>>> cluster.scale(3)
>>> cluster.scale(4, on="slurm", arguments=["--partition=gpu"])    # nodes on other machines
>>> cluster.stop()
"""

from rustray._cluster.deploy.cluster import Cluster
from rustray._cluster.deploy.connection import Contact
from rustray._cluster.deploy.named_clusters import contact, find, list, start  # noqa: A004

__all__ = ["Cluster", "Contact", "contact", "find", "list", "start"]
