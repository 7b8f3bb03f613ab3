# A container image that contains RustRay, JupyterLab and the Python package kubernetes. You must set it.
image: ""
# The CPUs and the memory of the pod with JupyterLab and the head.
cpus: 1
memory: 2Gi
