"""Runtime environments: the environment variables, files and packages of a job, task or actor."""

from rustray._base.runtime_env import RuntimeEnv

__all__ = ["RuntimeEnv"]

RuntimeEnv.__module__ = __name__  # so that pickles name the public module
