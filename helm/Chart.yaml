apiVersion: v2
name: rustray
description: JupyterLab with a RustRay cluster, which can start more nodes as pods. See docs/engines.md.
version: 0.1.0
