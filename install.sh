#!/usr/bin/env bash
# Installs RustRay into the folder .venv next to this file.
#
#   ./install.sh             install
#   ./install.sh demo        install, then run notebooks/quickstart.ipynb with a new cluster
#   ./install.sh test        install with the test tools, then run ruff, mypy and pytest
#   ./install.sh test all    the same, and then the tests with real clusters of other software, such as Slurm
#
# It needs Python 3.11 or newer. pip downloads the packages from its configured index. If Python's venv module is missing,
# apt-get installs it. `test` also installs Chromium; without it, the browser tests are skipped. `test all` also installs Slurm,
# an SSH server, and with micromamba, Kubernetes and Helm. Only root can run their tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

# With this variable, Python would compile all modules again at each start.
unset PYTHONDONTWRITEBYTECODE

venv=.venv

say() { printf '%s\n' "$*"; }
die() { printf 'install.sh: %s\n' "$*" >&2; exit 1; }

is_python() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1; }
makes_venvs() { "$1" -c 'import ensurepip, venv' >/dev/null 2>&1; }

# Prints the newest Python for which the pinned packages have wheels.
find_python() {
    local name bare=""
    for name in python3.14 python3.13 python3.12 python3.11 python3 /usr/bin/python3; do
        is_python "$name" || continue
        if makes_venvs "$name"; then command -v "$name"; return; fi
        bare=${bare:-$name}
    done
    [ -n "$bare" ] || die "Python 3.11 or newer is not on PATH. On Debian or Ubuntu: apt-get install python3 python3-venv"
    add_venv_module "$bare" >&2
    command -v "$bare"
}

add_venv_module() {
    local version package sudo=""
    version=$("$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
    package="python$version-venv"
    if [ "$(id -u)" -ne 0 ]; then
        command -v sudo >/dev/null || die "python$version has no venv module. Ask an administrator for: apt-get install $package"
        sudo=sudo
    fi
    command -v apt-get >/dev/null || die "python$version has no venv module. Install it with the package manager of this system"
    say "Installing $package"
    $sudo apt-get install -y -q "$package" || { $sudo apt-get update -q && $sudo apt-get install -y -q "$package"; } \
        || die "cannot install $package"
    makes_venvs "$1" || die "$1 still has no venv module after installing $package"
}

# Prints a hash of everything that an installation depends on. The path of this folder is included, because a virtual
# environment cannot be moved. JupyterLab's sidebar is included, because it is copied into the environment.
fingerprint() {
    { pwd; cat pyproject.toml constraints.txt jupyter_ext/rustray_jupyter/labextension/package.json; } \
        | sha256sum | cut -d ' ' -f 1
}

# install KIND EXTRAS: installs RustRay, unless the file of this KIND contains the current hash.
install() {
    local stamp="$venv/installed-$1" print python quiet=""
    print=$(fingerprint)
    if [ -x "$venv/bin/python" ] && [ "$(cat "$stamp" 2>/dev/null)" = "$print" ]; then
        "$venv/bin/python" -m compileall -qq rustray
        return
    fi
    if [ "$(cat "$venv/made-in" 2>/dev/null)" != "$PWD" ] || ! "$venv/bin/python" -c '' 2>/dev/null; then
        python=$(find_python)
        say "Creating $venv with $("$python" --version)"
        rm -rf "$venv"
        "$python" -m venv "$venv"
        printf '%s' "$PWD" >"$venv/made-in"
    fi
    say "Installing RustRay with $2. The first time takes one or two minutes"
    if [ ! -t 1 ]; then quiet=-qq; fi  # keep the 400 lines of pip out of log files
    "$venv/bin/python" -m pip install $quiet --disable-pip-version-check -c constraints.txt -e ".[$2]"
    say "Compiling the packages, so that Python starts faster"
    # Compile all packages, if pip has not done this. Errors are ignored, because some packages contain templates with
    # names like *.py that are not Python. Errors in RustRay are not ignored.
    "$venv/bin/python" -m compileall -qq -j 0 "$venv"/lib/python3*/site-packages >/dev/null 2>&1 || true
    "$venv/bin/python" -m compileall -qq rustray
    printf '%s' "$print" >"$stamp"
}

# Installs the browser for the browser tests. Without a browser, pytest skips these tests.
add_chromium() {
    local name
    for name in chromium chromium-browser google-chrome; do
        if command -v "$name" >/dev/null; then return; fi
    done
    add_packages chromium
}

# Installs the servers for tests/launchers. Without them, pytest skips these tests.
add_servers() {
    if ! command -v slurmctld >/dev/null; then add_packages slurmctld slurmd slurm-client; fi
    if ! command -v sshd >/dev/null; then add_packages openssh-server openssh-client; fi
    PATH=$PATH:$PWD/$venv/kubernetes/bin
    if ! command -v kube-apiserver >/dev/null || ! command -v helm >/dev/null; then add_kubernetes; fi
}

# Debian has no package of the Kubernetes servers, but conda-forge has one.
add_kubernetes() {
    local folder="$venv/kubernetes"
    command -v micromamba >/dev/null || { say "micromamba is missing, so the tests with Kubernetes are skipped"; return; }
    say "Installing Kubernetes"
    rm -rf "$folder"
    micromamba create -y -q -p "$folder" -c conda-forge etcd "kubernetes-server=1.34" "kubernetes-client=1.34" \
        "kubernetes-helm=4" >/dev/null 2>&1 \
        || { rm -rf "$folder"; say "Cannot install Kubernetes, so its tests are skipped"; }
}

add_packages() {
    command -v apt-get >/dev/null || return 0
    say "Installing $*"
    { as_root apt-get install -y -q "$@" || { as_root apt-get update -q && as_root apt-get install -y -q "$@"; }; } \
        </dev/null >/dev/null 2>&1 || say "Cannot install $*, so their tests are skipped"
}

# Installs the oldest supported ipykernel in addition to the current one, for tests/integration/test_oldest_ipykernel.py.
# Without this version, pytest skips the test.
add_oldest_ipykernel() {
    local folder="$venv/ipykernel-6.29"
    if [ -d "$folder/ipykernel" ]; then return; fi
    "$venv/bin/python" -m pip install -qq --disable-pip-version-check --no-deps --target "$folder" "ipykernel==6.29.*" \
        || { rm -rf "$folder"; say "Cannot install ipykernel 6.29, so the tests with it are skipped"; }
}

# Runs a command as root. It fails if sudo would ask for a password.
as_root() { if [ "$(id -u)" -eq 0 ]; then DEBIAN_FRONTEND=noninteractive "$@"; else sudo -n "$@"; fi; }

# Four test files run in parallel, even on two cores, because tests with processes often wait.
# If a test hangs, its pytest process exits (see tests/conftest.py). No new process replaces it, because xdist could
# then wait forever with --dist loadfile (pytest-xdist issue 1378).
in_parallel=(-n 4 --dist loadfile --max-worker-restart=0)

check_source() {
    local failed=0
    "$venv/bin/ruff" check --quiet . || failed=1
    "$venv/bin/ruff" format --check --quiet . || failed=1
    "$venv/bin/mypy" --no-error-summary || failed=1
    return "$failed"
}

run_tests() {
    local checks failed=0
    check_source &  # in the background, because mypy uses only one core
    checks=$!
    "$venv/bin/python" -m pytest "${in_parallel[@]}" || failed=$?
    wait "$checks" || { failed=1; say "ruff or mypy reported errors, see above"; }
    return "$failed"
}

run_all_tests() {
    local failed=0
    run_tests || failed=$?
    # pytest runs these tests only if their folders are named.
    "$venv/bin/python" -m pytest tests/engines tests/launchers || failed=$?
    return "$failed"
}

case "${1:-}" in
    "")
        install user jupyter,examples
        say "RustRay is installed. Next: $venv/bin/jupyter rustray start --lab"
        ;;
    demo)
        install user jupyter,examples
        exec "$venv/bin/python" examples/demo.py
        ;;
    test)
        [ "${2:-all}" = all ] || die "usage: ./install.sh test [all]"
        if [ "${2:-}" = all ]; then
            install test-all jupyter,examples,test,engines,launchers
            add_servers
        else
            install test jupyter,examples,test
        fi
        add_chromium
        add_oldest_ipykernel
        if [ "${2:-}" = all ]; then run_all_tests; else run_tests; fi
        ;;
    *)
        die "usage: ./install.sh [demo|test|test all]"
        ;;
esac
