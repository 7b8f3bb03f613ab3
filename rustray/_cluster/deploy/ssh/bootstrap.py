"""The first step on the server: install RustRay and the laptop's packages, and then become the remote agent.

The laptop sends this file to any Python of the server. So it uses only Python 3.6, its standard library, and
`shared_lock`, which the laptop sends too.

Messages are lines of JSON. Those of the server begin with `MARK`, because start files of the shell may print text.
The laptop sends a request: see `login.Login`. The server sends "note" for the user, "needs" for data that the laptop
then sends, and finally "error" or "result". If nothing is missing, this takes no further round trip.

The folder `ROOT` contains uv with its cache and its Pythons, a folder "env-ID" for each environment, and a folder for
each cluster. That folder has RustRay's files and the script "python", which runs the environment's
Python with these files. Results and copies of projects are in `DATA`. So one link moves everything to another disk.
"""

import base64
import configparser
import contextlib
import glob
import hashlib
import io
import json
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any, Dict, Iterator, List, Set, Tuple

from rustray._base.system.shared_lock import SharedLock

MARK = "@rustray "
ROOT = os.path.expanduser(f"~/.rustray/ssh-{platform.machine()}")  # machines can share the home folder
DATA = os.path.expanduser("~/.rustray/data")
INDEX_TIMEOUT_S = 20
WITHOUT_INDEX = (
    "If the server needs a mirror, set index-url in its ~/.config/pip/pip.conf. If it cannot reach any index, copy an "
    "environment with your packages and RustRay's dependencies there, and give its Python: --python PATH."
)

Message = Dict[str, Any]
Identity = Tuple[List[str], str]
"""Some `source_hashes` of the laptop's package, and its summary."""


class SetupError(Exception):
    """The text is for the user."""


class NoIndexError(SetupError):
    """The package index does not answer."""


def send(**message: object) -> None:
    print(f"\n{MARK}{json.dumps(message)}", flush=True)


def receive() -> Message:
    message: Message = json.loads(sys.stdin.buffer.readline().decode())
    return message


def main() -> None:
    request = receive()
    send(started=True)
    script = os.path.join(ROOT, request["cluster"], "python")
    try:
        if request["action"] == "stop":
            return send(result={"stopped": stop(request["cluster"])})
        if request["action"] == "clean":
            return send(result={"lines": clean(request["store_module"], request["copies_module"])})
        if request["action"] == "command":
            return send(result=run_command(request["build"], request["words"]))
        if request["action"] != "rejoin":
            prepare(request, script)
        if request["action"] == "install":
            return send(result={})
        os.environ["RUSTRAY_SSH_SERVER"] = "1"  # the GPUs that a program chooses apply to this machine
        os.execv(script, [script, "-P", "-m", request["module"], json.dumps(request)])
    except (SetupError, OSError) as error:
        send(error=re.sub(r"://[^/\s]*@", "://", str(error)))  # the URL of an index can contain a password


def stop(pattern: str) -> int:
    """Stop clusters, each with its own build of RustRay. Return how many were running."""
    folders = map(os.path.dirname, glob.glob(os.path.join(glob.escape(ROOT), pattern, "python")))
    commands = [
        [f"{folder}/python", "-P", "-m", "rustray", "stop", os.path.basename(folder)] for folder in folders
    ]
    count = 0
    for command in commands:
        for line in (
            subprocess.run(command, stdout=subprocess.PIPE).stdout.decode(errors="replace").splitlines()
        ):
            if line.startswith("Stopped"):
                count += 1
            else:
                send(note=line)
    return count


def run_command(build: str, words: List[str]) -> Message:
    """Run the command `rustray` with these words. Any environment with this build sees the same runs and clusters."""
    scripts = glob.glob(os.path.join(glob.escape(ROOT), f"ssh-*-{build}", "python"))
    if not scripts:
        raise SetupError("this build of RustRay is not installed there. Connect once with %rustray init.")
    command = [max(scripts, key=os.path.getmtime), "-P", "-m", "rustray", *words]
    process = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )

    def end_with_ssh() -> None:
        # Without a terminal, sshd sends no signal, and a waiting command would stay on the server.
        os.read(0, 1)
        process.terminate()

    threading.Thread(target=end_with_ssh, name="rustray-ssh", daemon=True).start()
    stdout, stderr = [output.decode(errors="replace") for output in process.communicate()]
    return {"status": process.returncode, "stdout": stdout, "stderr": stderr}


def clean(store_module: str, copies_module: str) -> List[str]:
    """Remove the installation, the stored chunks and the copies of projects. Return lines for the user.

    Raises SetupError while a cluster runs.
    """
    if not os.path.isdir(ROOT) and not os.path.isdir(DATA):
        return []
    with locked():
        paths = [os.path.join(ROOT, name) for name in sorted(os.listdir(ROOT))]
        paths = [path for path in paths if _is_installed(path)]
        for path in paths:
            if _is_running(path):
                raise SetupError(
                    "a cluster is running, so nothing was removed there. Stop it first with 'rustray stop'."
                )
        stores = [
            line for lines in _run_in_builds(paths, store_module) for line in lines if line.startswith("/")
        ]
        copies = _remove_copies(paths, copies_module)
        for path in paths:
            if os.path.isdir(path):
                shutil.rmtree(path)
            else:
                os.unlink(path)
    lines = [f"Removed {path}" for path in paths + stores] + copies
    if os.path.isdir(DATA):
        lines.append(f"Saved runs, cached and stored values, and undelivered results stay in {DATA}")
    return lines


def _remove_copies(folders: List[str], copies_module: str) -> List[str]:
    lines = next(_run_in_builds(folders, copies_module), None)
    if lines is not None:
        return lines
    projects = os.path.join(os.environ.get("RUSTRAY_DATA_DIR") or DATA, "projects")
    if not glob.glob(os.path.join(glob.escape(projects), "*", "contents")):
        return []
    return [
        f"Copies of your files may stay in {projects}, because no installed build of RustRay could remove them. "
        "Connect once with %rustray init, stop the cluster, and clean again."
    ]


def _run_in_builds(folders: List[str], module: str) -> Iterator[List[str]]:
    """Yield the output of a module in each build that can run it. Only a build knows its settings and formats."""
    for folder in folders:
        script = os.path.join(folder, "python")
        if os.path.exists(script):
            answer = subprocess.run(
                [script, "-P", "-m", module], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
            )
            if answer.returncode == 0:
                yield os.fsdecode(answer.stdout).splitlines()


def _is_installed(path: str) -> bool:
    """Return whether an entry of `ROOT` has both a name and a file that only an installation gives it."""
    marks = {
        r"env-[0-9a-f]{8}": ("state.json", "pyvenv.cfg"),
        r"ssh-[0-9a-f]{8}-\w+": ("rustray/__init__.py",),
        "uv-cache": ("CACHEDIR.TAG",),
        "uv-pythons": (".lock",),
    }
    name = os.path.basename(path)
    if os.path.islink(path):
        return False
    if name == "uv":
        return os.path.isfile(path)
    files = [file for pattern in marks if re.fullmatch(pattern, name) for file in marks[pattern]]
    return any(os.path.exists(os.path.join(path, file)) for file in files)


def _is_running(folder: str) -> bool:
    """Return whether this is the folder of a running cluster. Its own build of RustRay answers."""
    script = os.path.join(folder, "python")
    if not os.path.exists(script):
        return False
    answer = subprocess.run([script, "-P", "-m", "rustray", "list", "--json"], stdout=subprocess.PIPE)
    if answer.returncode not in (0, 127):  # 127: its Python no longer exists
        raise SetupError(
            f"'{script} -m rustray list' has failed, so nothing was removed there. A cluster may be running."
        )
    return json.dumps(os.path.basename(folder)).encode() in answer.stdout


def prepare(request: Message, script: str) -> None:
    """Install what is missing, and name the packages that cannot be installed."""
    environment = PythonEnvironment(request)
    needs = {"files": not os.path.exists(script), "packages": not environment.is_current()}
    if any(needs.values()):
        markers = {"sys_platform": sys.platform, "platform_system": platform.system()}
        markers["platform_machine"] = platform.machine()
        send(needs=needs, markers=markers, versions=environment.versions)
        answer = receive()  # before the lock, because a laptop that has disappeared never answers
        with locked():
            if needs["packages"] and not environment.is_current():
                environment.update(answer["plan"])
            if not os.path.exists(script):
                install_files(answer["files"], script, environment)
    environment.report_missing()


@contextlib.contextmanager
def locked() -> Iterator[None]:
    for folder in (os.path.dirname(ROOT), ROOT):
        os.makedirs(folder, 0o700, exist_ok=True)
    path = os.path.join(ROOT, "lock")  # the login nodes of a site share this folder
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(SharedLock(path, timeout=0))
        except TimeoutError:
            send(note="waiting for the installation of another program")
            stack.enter_context(SharedLock(path))
        yield


def write(path: str, content: bytes, mode: int = 0o600) -> None:
    with open(os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode), "wb") as file:
        file.write(content)
    os.replace(f"{path}.new", path)


def install_files(archive: str, script: str, environment: "PythonEnvironment") -> None:
    folder = os.path.dirname(script)
    shutil.rmtree(folder, ignore_errors=True)  # without the script, the folder is incomplete
    import zipfile

    zipfile.ZipFile(io.BytesIO(base64.b64decode(archive))).extractall(folder)
    modules = f"{folder}:{environment.folder}/additions"
    programs = os.path.dirname(environment.python)
    lines = [
        "#!/bin/sh",
        f"export PYTHONPATH={shlex.quote(modules)}${{PYTHONPATH:+:$PYTHONPATH}} PATH={shlex.quote(programs)}:$PATH",
        f"export RUSTRAY_PYTHON={shlex.quote(script)}",
        f'[ -n "$RUSTRAY_DATA_DIR" ] || export RUSTRAY_DATA_DIR={shlex.quote(DATA)}',
        f'exec {shlex.quote(environment.python)} "$@"\n',
    ]
    write(script, os.fsencode("\n".join(lines)), 0o700)


class PythonEnvironment:
    """A virtual environment with the laptop's packages, or the user's own environment, which is never changed.

    For the user's own environment, RustRay's missing dependencies are installed in the subfolder "additions". The file
    "state.json" has the "stamp" of the laptop's packages, the "pins" that were tried, the "missing" packages, and
    the "refused" ones, for which the index has another project.
    """

    def __init__(self, request: Message) -> None:
        self.folder = os.path.join(ROOT, f"env-{request['environment']}")
        self.python = os.path.join(self.folder, "bin", "python")
        self.versions: Dict[str, str] = {}
        self._request = request
        self._stamp = request["stamp"]
        self._uv = ""
        self._state = os.path.join(self.folder, "state.json")
        if request["python"]:
            version = f"{sys.version_info[0]}.{sys.version_info[1]}"
            if version != request["version"]:
                raise SetupError(
                    f"{sys.executable} is Python {version}, but your program runs Python {request['version']}. Use the "
                    "same minor version for both, because functions are sent as byte code."
                )
            from importlib import metadata

            for name in request["dependencies"]:
                with contextlib.suppress(metadata.PackageNotFoundError):
                    self.versions[name] = metadata.version(name)
            self.python = sys.executable
            self._stamp = repr([self._stamp, self.versions])

    def _read_state(self) -> Message:
        if not os.path.exists(self._state) or not os.path.exists(self.python):
            return {"stamp": "", "pins": {}, "missing": {}}
        with open(self._state) as file:
            return dict(json.load(file))

    def is_current(self) -> bool:
        return bool(self._read_state()["stamp"] == self._stamp)

    def update(self, plan: Message) -> None:
        """Carry out a `packages.InstallPlan`. Packages are never removed, so the user can add some by hand."""
        state = self._read_state()
        pins = plan["pins"]
        identities = plan["identities"]
        new = [name for name in pins if state["pins"].get(name) != pins[name]]
        if "refused" not in state:  # RustRay 0.12 has installed packages without a comparison
            unchecked = (identities.keys() & state["pins"].keys()) - state["missing"].keys() - set(new)
            new += [
                name for name in unchecked if not is_same(identities[name], *describe(self._record(name)))
            ]
        by_hand = [name for name in state.get("refused", ()) if self._record(name)]
        new = [name for name in new if name not in by_hand]
        if not os.path.exists(self.python):
            self._create()
        os.makedirs(self.folder, exist_ok=True)
        if new:
            send(note=f"installing {', '.join(new) if len(new) < 6 else f'{len(new)} packages'}")
        try:
            with tempfile.TemporaryDirectory(dir=self.folder) as staging:
                wanted = {name: pins[name] for name in new}
                refused = self._compare(wanted, identities, staging)
                if refused:
                    state["pins"].update(dict.fromkeys(refused))
                    self._refuse(refused, {**state, "refused": by_hand + refused})
                failed = self._install(list(filter(None, wanted.values())))
            target = ["--target", f"{self.folder}/additions"] if self._request["python"] else []
            problem = self._pip(target, plan["additions"])
        except NoIndexError as error:
            if not state["stamp"]:
                raise
            return send(note=f"not installed: {', '.join(new)}. {error}")  # the next connection tries again
        if problem:
            raise SetupError(
                f"Packages that this platform needs cannot be installed. {WITHOUT_INDEX}\n{problem}"
            )
        missing = {name: text for name, text in state["missing"].items() if name in pins and name not in new}
        for name in [name for name in new if not wanted[name] or wanted[name] in failed]:
            origin = plan["origins"][name]
            missing[name] = [f"{pins[name] or name}{f' ({origin})' if origin else ''}", self._record(name)]
        state = {"stamp": self._stamp, "pins": pins, "missing": missing, "refused": []}
        write(self._state, json.dumps(state).encode())

    def _compare(self, wanted: Dict[str, str], identities: Dict[str, Identity], staging: str) -> List[str]:
        """Return the packages for which the index has another project. None of their code runs.

        uv would run the setup.py of a package without a wheel. So its requirement in `wanted` becomes the archive that
        was compared, or "" if there is none.
        """
        names = [name for name in wanted if name in identities]
        options = "--no-build", "--no-compile-bytecode", "--target", staging
        without_wheel = self._install([wanted[name] for name in names], *options)
        refused = []
        for name in names:
            if wanted[name] not in without_wheel:
                found = describe(self._record(name, staging))
            else:
                archive = os.path.join(staging, f"{name}.tar.gz")
                version = re.escape(wanted[name].partition("==")[2])
                try:
                    write(archive, download(name, rf'href="([^"#]*-{version}\.tar\.gz)'))
                except NoIndexError:
                    wanted[name] = ""
                    continue
                wanted[name] = archive
                found = describe_sources(archive)
            if not is_same(identities[name], *found):
                refused.append(name)
        return refused

    def _refuse(self, names: List[str], state: Message) -> None:
        self._run_uv(["pip", "uninstall", "--python", self.python, *names])
        write(self._state, json.dumps(state).encode())
        raise SetupError(
            f"The server's package index has another project under the name of your package: {', '.join(names)}. So "
            "nothing was installed. If your package is private, set index-url in the server's ~/.config/pip/pip.conf "
            "to your own index. Or install the right package on the server, and connect again: "
            f"{self._find_uv()} pip install --python {self.python} PACKAGE"
        )

    def _record(self, name: str, folder: str = "") -> List[str]:
        """Return the metadata folders of a package. They change if the user installs the package by hand."""
        packages = glob.escape(folder) or f"{glob.escape(self.folder)}/lib/*/site-packages"
        paths = glob.glob(f"{packages}/*.dist-info")
        return [
            path
            for path in paths
            if re.sub(r"[_.]+", "-", os.path.basename(path).split("-")[0].lower()) == name
        ]

    def report_missing(self) -> None:
        missing = self._read_state()["missing"]
        texts = [text for name, (text, record) in missing.items() if record == self._record(name)]
        if texts:
            install = f"{self._find_uv()} pip install --python {self.python} PACKAGE"
            send(
                note=f"these packages cannot be installed from the server's package index: {', '.join(texts)}. If your "
                f"tasks need one of them, run this on the server, which also shows the reason: {install}\n"
                "Or use an environment that exists there: --python PATH"
            )

    def _create(self) -> None:
        version = self._request["version"]
        self._find_uv()
        send(note=f"creating an environment with Python {version} in {self.folder}")
        shutil.rmtree(self.folder, ignore_errors=True)  # its Python was removed from the server
        status, output = self._run_uv(["venv", "--no-project", "--python", version, self.folder])
        if status:
            raise SetupError(
                f"Your program runs Python {version}. This version is not in the server's PATH, and uv cannot download "
                f"it. Add it to PATH in the server's ~/.bashrc, give an environment with --python PATH, or run your "
                f"program with the server's Python {platform.python_version()}.\n{output}"
            )

    def _install(self, pins: List[str], *options: str) -> List[str]:
        """Install packages, and return those that have failed. uv installs all or none, so a group is then halved."""
        only_wheels = ["--no-build"] if len(pins) > 1 else []  # so a long build that fails runs only once
        if not self._pip(["--no-deps", *(options or only_wheels)], pins):
            return []
        half = len(pins) // 2
        return self._install(pins[:half], *options) + self._install(pins[half:], *options) if half else pins

    def _pip(self, options: List[str], requirements: List[str]) -> str:
        """Run `uv pip install`. Return its output after a failure, or "". Raises NoIndexError."""
        if not requirements:
            return ""
        arguments = ["pip", "install", "--python", self.python, "--compile-bytecode", *options, "-r", "-"]
        status, output = self._run_uv(arguments, "\n".join(requirements))
        if (
            status
            and re.search(r"Failed to fetch:? `?http|401 Unauthorized", output)
            and not any(" @ " in requirement for requirement in requirements)
        ):
            raise NoIndexError(f"The server cannot reach its package index. {WITHOUT_INDEX}\n{output}")
        if status and re.search("No space left|[Qq]uota exceeded", output):
            raise SetupError(
                f"There is no space for the packages in {ROOT}. Make ~/.rustray a link to another disk.\n{output}"
            )
        return output if status else ""

    def _run_uv(self, arguments: List[str], text: str = "") -> Tuple[int, str]:
        # uv ignores the configuration of pip, and by default also the certificates of the system.
        variables = {
            "UV_NATIVE_TLS": "1",
            "UV_SYSTEM_CERTS": "1",
            "UV_CACHE_DIR": os.path.join(ROOT, "uv-cache"),
            **os.environ,
            "NO_COLOR": "1",
        }
        # uv then also looks only there, so Pythons that the user has installed with uv keep their folder.
        if not os.path.isdir(os.path.expanduser("~/.local/share/uv/python")):
            variables.setdefault("UV_PYTHON_INSTALL_DIR", os.path.join(ROOT, "uv-pythons"))
        if configured_index():
            variables["UV_DEFAULT_INDEX"] = configured_index()
        lines = []
        with tempfile.TemporaryFile() as source:
            source.write(text.encode())
            source.seek(0)
            command = [self._find_uv(), *arguments]
            with subprocess.Popen(
                command, stdin=source, stderr=subprocess.PIPE, env=variables, cwd=ROOT
            ) as uv:
                for line in uv.stderr or ():
                    lines.append(line.decode(errors="replace").rstrip())
                    if lines[-1].lstrip().startswith(("Downloading", "Building")):
                        send(note=f"  {lines[-1].strip()}")
        return uv.returncode, "\n".join(lines[-15:])

    def _find_uv(self) -> str:
        own = os.path.join(ROOT, "uv")
        self._uv = (
            self._uv
            or shutil.which("uv", path=f"{ROOT}:{os.environ.get('PATH', '')}:{ROOT}/../../.local/bin")
            or ""
        )
        if not self._uv:
            send(note="downloading uv, which installs the packages")
            write(own, download_uv(), 0o700)
        return self._uv or own


def source_hashes(record: str) -> Set[str]:
    """Return the hashes of the Python files in a RECORD. Scripts and empty files say nothing about a project."""
    return set(re.findall(r"^[^.].*\.py,sha256=([\w-]+),[1-9]", record, re.MULTILINE))


def describe(folders: List[str]) -> Tuple[Set[str], str]:
    """Return the `source_hashes` and the metadata of an unpacked wheel. `folders` has its metadata folder."""
    text = "".join(
        Path(folder, name).read_text("utf-8", "replace")
        for folder in folders
        for name in ("METADATA", "RECORD")
    )
    return source_hashes(text), text


def describe_sources(path: str) -> Tuple[Set[str], str]:
    """Like `describe`, for a source distribution. Nothing is unpacked."""
    import tarfile

    hashes = set()
    metadata = ""
    with contextlib.suppress(tarfile.TarError), tarfile.open(path) as archive:
        for member in archive:
            file = archive.extractfile(member) if member.isfile() else None
            if file and member.name.endswith(".py"):
                hashes.add(
                    base64.urlsafe_b64encode(hashlib.sha256(file.read()).digest()).decode().rstrip("=")
                )
            elif file and member.name.partition("/")[2] == "PKG-INFO":
                metadata = file.read().decode(errors="replace")
    return hashes, metadata


def is_same(identity: Identity, hashes: Set[str], metadata: str) -> bool:
    """Return whether a download is a build of the laptop's package.

    The files are not enough. Compiled packages may have none, conda may list none, and two wheels of debugpy differ in
    most of them.
    """
    own, summary = identity
    if summary and f"Summary: {summary}" in map(str.strip, metadata.splitlines()):
        return True
    return 2 * len(hashes.intersection(own)) >= len(own) if own else not (summary or hashes)


def configured_index() -> str:
    """Return the URL of the package index that the server's user has set for uv or pip, or ""."""
    settings = configparser.RawConfigParser(strict=False)
    folders = ["/etc/xdg/pip", "/etc", "~/.pip", "~/.config/pip"]
    files = [os.path.expanduser(f"{folder}/pip.conf") for folder in folders]
    with contextlib.suppress(configparser.Error):  # pip would refuse the file, too
        settings.read([*files, os.environ.get("PIP_CONFIG_FILE", "")])
    urls = [os.environ.get(name) for name in ("UV_DEFAULT_INDEX", "UV_INDEX_URL", "PIP_INDEX_URL")]
    urls += [settings.get(section, "index-url", fallback="") for section in ("install", "global")]
    return next(filter(None, urls), "")


def download_uv() -> bytes:
    """Return the newest uv for this platform from the package index. The server may have no pip."""
    import zipfile

    if sys.platform == "darwin":
        system = "macosx"
    elif platform.libc_ver()[0]:
        system = "manylinux"
    else:
        system = "musllinux"
    link = (
        rf'href="([^"#]*uv-(\d+)\.(\d+)\.(\d+)-py3-none-[^"#]*{system}[^"#]*_{platform.machine()}[^"#]*\.whl)'
    )
    try:
        archive = zipfile.ZipFile(io.BytesIO(download("uv", link)))
        return archive.read(next(name for name in archive.namelist() if name.endswith("scripts/uv")))
    except (zipfile.BadZipFile, StopIteration) as error:
        raise NoIndexError(f"The package index has sent a damaged uv. {WITHOUT_INDEX}") from error


def download(project: str, link: str) -> bytes:
    """Return the newest file whose link matches. The groups of `link` are the URL and the numbers of the version."""
    from urllib import request
    from urllib.parse import unquote, urljoin, urlsplit

    index = urlsplit(configured_index() or "https://pypi.org/simple")
    # urllib would take "USER:TOKEN@" for a part of the host. The token must reach no other host, and no error message.
    site = f"{index.scheme}://{index.netloc.rpartition('@')[2]}"
    page = f"{site}{index.path.rstrip('/')}/{project}/"
    passwords = request.HTTPPasswordMgrWithPriorAuth()
    if index.username is not None:
        passwords.add_password(
            None, site, unquote(index.username), unquote(index.password or ""), is_authenticated=True
        )
    urlopen = request.build_opener(request.HTTPBasicAuthHandler(passwords)).open
    try:
        with urlopen(page, timeout=INDEX_TIMEOUT_S) as answer:
            wheels = re.findall(link + r"(?:#sha256=(\w+))?", answer.read().decode())
        url, *_version, digest = max(wheels, key=lambda wheel: [int(part) for part in wheel[1:-1]])
        with urlopen(urljoin(answer.geturl(), url), timeout=INDEX_TIMEOUT_S) as answer:
            content = answer.read()
        if digest not in ("", hashlib.sha256(content).hexdigest()):
            raise ValueError("the file has the wrong checksum")
        return bytes(content)
    except Exception as error:  # urllib and http have many classes of errors
        raise NoIndexError(f"{project} cannot be downloaded from {page}: {error}. {WITHOUT_INDEX}") from error


if __name__ == "__main__":
    main()
