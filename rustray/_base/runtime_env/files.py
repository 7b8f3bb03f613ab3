"""Copies the folders and archives of a runtime environment, and installs its packages.

The folder of a copy is named after its content. A copy is created under another name and then renamed. So other
processes see a complete copy or none, and two processes can create the same copy at the same time.
"""

import os
import shutil
import site
import stat
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b, file_digest
from pathlib import Path

from rustray._base.errors import RuntimeEnvSetupError
from rustray._base.runtime_env.listing import walk
from rustray._base.system import interrupts
from rustray._base.system.files import file_lock

MAX_BYTES = 500 * 2**20  # as in Ray


def copy_once(
    path: str,
    excludes: Sequence[str],
    folder: str,
    *,
    keep_name: bool,
    extracts: bool = True,
) -> str:
    """Copy `path` into a subfolder of `folder`, unless there is already a copy, and return the subfolder.

    `path` is a folder, an archive (.zip, .whl) or a single file. `excludes` contains .gitignore patterns. With
    `keep_name`, the copy contains a folder with the name of `path`, so that a package can be imported.

    Raises RuntimeEnvSetupError if `path` cannot be read, or has more than `MAX_BYTES`.
    """
    try:
        if os.path.isdir(path):
            return _copy_folder(path, excludes, folder, keep_name)
        name = os.path.basename(path)
        digest = blake2b(
            f"{name}\0{keep_name}{extracts}\0".encode() + _file_digest(path), digest_size=16
        ).hexdigest()
        if extracts and path.endswith((".zip", ".whl")):
            return _extract(path, digest, folder, keep_name)
        return _create_once(folder, digest, lambda target: shutil.copy2(path, target))
    except OSError as error:
        raise RuntimeEnvSetupError(
            f"runtime_env: {path!r} cannot be copied to the session folder: {error}."
        ) from error


def _copy_folder(path: str, excludes: Sequence[str], folder: str, keep_name: bool) -> str:
    files = [os.path.relpath(file, path) for file, _ in walk(path, excludes) if not file.endswith("/")]
    _check_size(path, ((name, os.stat(os.path.join(path, name)).st_size) for name in files))
    top = os.path.basename(path) if keep_name else ""
    digest = blake2b(top.encode(), digest_size=16)
    for name in files:
        source = os.path.join(path, name)
        executable = os.stat(source).st_mode & stat.S_IXUSR
        digest.update(f"\0{name}\0{executable}\0".encode(errors="surrogateescape"))
        digest.update(_file_digest(source))

    def copy_files(target: str) -> None:
        os.makedirs(os.path.join(target, top), exist_ok=True)
        for name in files:
            copy = os.path.join(target, top, name)
            os.makedirs(os.path.dirname(copy), exist_ok=True)
            shutil.copy2(os.path.join(path, name), copy)

    return _create_once(folder, digest.hexdigest(), copy_files)


def _extract(path: str, digest: str, folder: str, keep_name: bool) -> str:
    import zipfile

    try:
        with zipfile.ZipFile(path) as archive:
            sizes = ((member.filename, member.file_size) for member in archive.infolist())
            _check_size(path, sizes)
            target = _create_once(folder, digest, archive.extractall)
    except zipfile.BadZipFile as error:
        raise RuntimeEnvSetupError(f"runtime_env: {path!r} is not a zip file: {error}.") from error
    names = os.listdir(target)
    single = os.path.join(target, names[0]) if len(names) == 1 else ""
    # As in Ray, if the archive has a single top folder, the working directory is the content of this folder.
    return single if single and not keep_name and os.path.isdir(single) else target


def _create_once(folder: str, digest: str, create: Callable[[str], object]) -> str:
    target = os.path.join(folder, digest)
    if os.path.isdir(target):
        return target
    os.makedirs(folder, exist_ok=True)
    temporary = tempfile.mkdtemp(prefix="new-", dir=folder)
    try:
        create(temporary)
        os.rename(temporary, target)
    except BaseException as error:
        shutil.rmtree(temporary, ignore_errors=True)
        if not (isinstance(error, OSError) and os.path.isdir(target)):  # another process was faster
            raise
    return target


def _file_digest(path: str) -> bytes:
    with open(path, "rb") as file:
        return interrupts.call_interruptibly(file_digest, file, lambda: blake2b(digest_size=16)).digest()


def _check_size(path: str, sizes: Iterator[tuple[str, int]]) -> None:
    files = sorted(((size, name) for name, size in sizes), reverse=True)
    total = sum(size for size, _ in files)
    if total > MAX_BYTES:
        largest = ", ".join(f"{name} ({size / 2**20:.0f} MiB)" for size, name in files[:3])
        raise RuntimeEnvSetupError(
            f"runtime_env: {path!r} has {total / 2**20:.0f} MiB, and the limit is {MAX_BYTES // 2**20} MiB. The "
            f"largest files are {largest}. Leave them out with runtime_env={{'excludes': [...]}}, or let the tasks "
            "read them from their original place."
        )


# -- packages ------------------------------------------------------------------------------------------------
# The packages of `runtime_env["pip"]` and `runtime_env["uv"]` are installed in a virtual environment. The first worker
# of a node that needs a set of packages creates the environment, and other workers wait for it. The packages of the
# node itself stay visible, so only missing packages and other versions are installed.

LINES_SHOWN = 15
"""Number of lines from the end of the output that an error shows."""


def install_once(packages: Sequence[str], folder: str, report: Callable[[str], None]) -> str:
    """Return the virtual environment with these packages. Create it in a subfolder of `folder` if it does not exist.

    Parameters
    ----------
    packages
        "pip" or "uv", and then the lines of a requirements file.
    report
        Called with lines that show the progress.

    Raises
    ------
    RuntimeEnvSetupError
        The installation failed.
    """
    name = blake2b(repr([sys.prefix, sys.version, *packages]).encode(), digest_size=16).hexdigest()
    target = os.path.join(folder, name)
    complete = os.path.join(target, "complete")
    failed = f"{target}.failed"
    os.makedirs(folder, mode=0o700, exist_ok=True)
    start = time.time()
    with file_lock(f"{target}.lock"):
        if os.path.exists(complete):
            return target
        if os.path.exists(failed) and os.stat(failed).st_mtime >= start:
            raise RuntimeEnvSetupError(
                Path(failed).read_text()
            )  # this worker was waiting for the failed installation
        # An earlier installation has failed, or its worker was killed.
        shutil.rmtree(target, ignore_errors=True)
        try:
            _install(packages[0], packages[1:], target, report)
        except RuntimeEnvSetupError as error:
            Path(failed).write_text(str(error))
            raise
        open(complete, "w").close()
        return target


def packages_folder(environment: str) -> str:
    """Return the folder of a virtual environment that contains its packages."""
    return sysconfig.get_path("purelib", "venv", {"base": environment, "platbase": environment})


def _install(tool: str, requirements: Sequence[str], target: str, report: Callable[[str], None]) -> None:
    start = time.monotonic()
    report(f"Installing with {tool}: {', '.join(requirements)}\n")
    _run([sys.executable, "-P", "-m", "venv", "--without-pip", target], report=None)
    visible = [*site.getsitepackages(), site.getusersitepackages()]
    with open(os.path.join(packages_folder(target), "node.pth"), "w") as file:
        file.writelines(
            f"import site; site.addsitedir({path!r})\n" for path in visible if os.path.isdir(path)
        )
    path = os.path.join(target, "requirements.txt")
    with open(path, "w") as file:
        for number, line in enumerate(requirements):
            if os.path.isabs(line) and os.path.isdir(source := line.partition("[")[0]):
                # A build writes into the folder of the package.
                line = shutil.copytree(source, f"{target}/source-{number}") + line[len(source) :]
            file.write(f"{line}\n")
    python = os.path.join(target, "bin", "python")
    if tool == "uv":
        beside = os.path.join(os.path.dirname(sys.executable), "uv")
        program = shutil.which("uv") or (beside if os.path.exists(beside) else "")
        command = [program] if program else [sys.executable, "-P", "-m", "uv"]
        command += ["pip", "install", "--python", python]
    else:
        command = [sys.executable, "-P", "-m", "pip", "--python", python, "install"]
        command += [
            "--disable-pip-version-check",
            "--no-input",
            "--progress-bar",
            "off",
            "--no-warn-conflicts",
        ]
    _run([*command, "-r", path], report)
    report(f"Installed the packages in {time.monotonic() - start:.0f} s\n")


def _run(command: Sequence[str], report: Callable[[str], None] | None) -> None:
    """Run a command, and report its output without the lines about packages that are already installed."""
    lines: list[str] = []
    try:
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
        ) as process:
            for line in process.stdout or ():
                lines.append(line)
                if report is not None and not line.startswith(("Requirement already", "Looking in")):
                    report(line)
    except OSError as error:
        raise RuntimeEnvSetupError(f"{command[0]} cannot be started: {error}.") from error
    if process.returncode:
        raise RuntimeEnvSetupError(
            f"The packages of the runtime_env cannot be installed. {' '.join(command[:5])} ... ended with status "
            f"{process.returncode}:\n{''.join(lines[-LINES_SHOWN:])}"
        )
