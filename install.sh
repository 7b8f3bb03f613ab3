#!/usr/bin/env bash
# Installs RustRay into the folder .venv next to this file.
#
#   ./install.sh            install, with JupyterLab
#   ./install.sh demo       install what notebooks/quickstart.ipynb needs, then run it with a new cluster
#   ./install.sh docs       build the documentation site, and serve it on this machine
#   ./install.sh test       run the unit tests, short simulations, and an end-to-end test of each promise of the README
#   ./install.sh test changed [COMMIT]   check the source, and run the quick tests of the files that differ from main
#   ./install.sh test more  run the other tests that are not marked as slow, and check the source and the documentation
#   ./install.sh test all   run everything, also with other libraries and with real Ray, Dask and Slurm clusters
#   ./install.sh test all PART...   run only some parts of it: see CONTRIBUTING.md
#
# It prefers the Python of .python-version to 3.15. The variable PYTHON chooses another one. pip downloads the packages
# from its configured index. If Python's venv module is missing, apt-get installs it. `test` also installs Chromium; without
# it, the browser tests are skipped. `test more` installs ShellCheck. `test all` also installs Slurm, an SSH server and nftables.
# Only root can run their tests. `test all` fails if a package is missing. It needs Python 3.14, because Ray has
# no wheels for 3.15.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

# With this variable, Python would compile all modules again at each start.
unset PYTHONDONTWRITEBYTECODE

# Without this variable, the theme of the documentation site prints an advertisement for its successor.
export NO_MKDOCS_2_WARNING=1

venv=.venv

say() { printf '%s\n' "$*"; }
die() { printf 'install.sh: %s\n' "$*" >&2; exit 1; }

is_python() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 14))' >/dev/null 2>&1; }
makes_venvs() { "$1" -c 'import ensurepip, venv' >/dev/null 2>&1; }

# Prints the path of PYTHON, or of a Python for which the pinned packages have wheels.
find_python() {
    local name bare="" names=("python$(cat .python-version)" python3.15 python3 /usr/bin/python3)
    if [ -n "${PYTHON:-}" ]; then
        is_python "$PYTHON" || die "PYTHON=$PYTHON is not a Python 3.14 or newer"
        names=("$PYTHON")
    fi
    for name in "${names[@]}"; do
        is_python "$name" || continue
        if makes_venvs "$name"; then command -v "$name"; return; fi
        bare=${bare:-$name}
    done
    [ -n "$bare" ] || die "Python 3.14 or newer is not on PATH. Install it, for example with: uv python install 3.14"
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

# Prints the installation that a Python, or a virtual environment, is based on.
base_of() { "$1" -c 'import os, sys; print(os.path.realpath(sys.base_prefix), sys.version)' 2>/dev/null; }

# Creates the virtual environment, unless it exists for this folder and this Python. An environment cannot be moved.
create_venv() {
    local python
    if [ "$(cat "$venv/made-in" 2>/dev/null)" = "$PWD" ] && is_python "$venv/bin/python"; then
        if [ -z "${PYTHON:-}" ] || [ "$(base_of "$PYTHON")" = "$(base_of "$venv/bin/python")" ]; then return; fi
    fi
    if [ -e "$venv" ] && [ ! -f "$venv/made-in" ]; then
        die "$PWD/$venv was not created by this script. Move it away, or install into it: pip install '.[jupyter]'"
    fi
    python=$(find_python)
    say "Creating $venv with $("$python" --version)"
    rm -rf "$venv"
    mkdir "$venv"
    printf '%s' "$PWD" >"$venv/made-in"
    "$python" -m venv "$venv" || { rm -rf "$venv"; die "$python cannot create $venv"; }
}

# Without --no-compile, pip would compile every module, on one core. That takes longer than the rest of the installation.
pip_install() {
    local quiet=""
    if [ ! -t 1 ]; then quiet=-qq; fi  # keep the 400 lines of pip out of log files
    "$venv/bin/python" -m pip install $quiet --disable-pip-version-check --no-compile "$@"
}

# install EXTRAS [GROUP...]: installs RustRay with these extras and dependency groups, unless they are installed and their
# description has not changed. The version and JupyterLab's sidebar are parts of it, because pip copies them into the environment.
install() {
    local stamp="$venv/installed $*" wanted=(-e ".[$1]") group checksum
    for group in "${@:2}"; do wanted+=(--group "$group"); done
    checksum=$(grep ^__version__ rustray/__init__.py |
        cat - pyproject.toml constraints.txt jupyter_ext/rustray_jupyter/labextension/package.json | cksum)
    create_venv
    if [ "$(cat "$stamp" 2>/dev/null)" != "$checksum" ]; then
        say "Installing RustRay with $*"
        if [ $# -gt 1 ]; then pip_install "pip>=25.1"; fi  # older versions have no --group
        pip_install -c constraints.txt "${wanted[@]}"
        printf '%s' "$checksum" >"$stamp"
    fi
    "$venv/bin/python" -m compileall -qq -j 0 rustray
}

# Python compiles a module at its first import. This compiles all of them now, except the tests of the packages. Errors
# are ignored, because some packages contain templates with names like *.py that are not Python.
compile_packages() {
    "$venv/bin/python" -m compileall -qq -j 0 -x 'site-packages/.*/tests/' "$venv"/lib/python3*/site-packages >/dev/null 2>&1 || true
}

# Installs the browser for the browser tests. Without a browser, pytest skips these tests.
add_chromium() {
    local name
    for name in chromium chromium-browser google-chrome; do
        if command -v "$name" >/dev/null; then return; fi
    done
    add_packages chromium
}

add_shellcheck() { command -v shellcheck >/dev/null || add_packages shellcheck; }

# Installs the servers for tests/launchers and tests/ssh, and the login shells that their users may have.
add_servers() {
    local shell
    if ! command -v slurmctld >/dev/null; then add_packages slurmctld slurmd slurm-client; fi
    if ! command -v bindfs >/dev/null; then add_packages bindfs; fi
    if ! command -v sshd >/dev/null; then add_packages openssh-server openssh-client; fi
    if ! command -v nft >/dev/null || ! command -v ip >/dev/null; then add_packages nftables iproute2; fi
    for shell in tcsh zsh fish; do
        if ! command -v "$shell" >/dev/null; then add_packages "$shell"; fi
    done
}

add_packages() {
    command -v apt-get >/dev/null || return 0
    say "Installing $*"
    { as_root apt-get install -y -q "$@" || { as_root apt-get update -q && as_root apt-get install -y -q "$@"; }; } \
        </dev/null >/dev/null 2>&1 || say "Cannot install $*, so their tests cannot run"
}

# add_old_versions NAME: installs the packages of tests/NAME-versions.txt beside the current ones, for the tests that use them.
add_old_versions() {
    local folder="$venv/$1" versions="tests/$1-versions.txt" checksum
    checksum=$(cksum <"$versions")
    if [ "$(cat "$folder/installed" 2>/dev/null)" = "$checksum" ]; then return; fi
    rm -rf "$folder"
    pip_install --no-deps --target "$folder" -r "$versions"
    mkdir -p "$folder"
    printf '%s' "$checksum" >"$folder/installed"
}

# The hosts of tests/ssh have no internet. Their package index has these wheels.
add_ssh_wheels() {
    local folder="$venv/ssh-wheels" checksum
    checksum=$(cat install.sh pyproject.toml constraints.txt | cksum)
    if [ "$(cat "$folder/installed" 2>/dev/null)" = "$checksum" ]; then return; fi
    rm -rf "$folder"
    "$venv/bin/python" -m pip wheel -qq --disable-pip-version-check -c constraints.txt --wheel-dir "$folder" . ipykernel uv
    "$venv/bin/python" -m pip wheel -qq --disable-pip-version-check -c constraints.txt --wheel-dir "$folder/scikit-learn" scikit-learn
    printf '%s' "$checksum" >"$folder/installed"
}

# On Linux, the default build of PyTorch brings several GB of libraries for GPUs. The CPU build has its own package index.
add_pytorch() {
    if "$venv/bin/python" -m pip show -qq torch; then return; fi
    say "Installing PyTorch"
    if [ "$(uname)" = Linux ]; then
        if pip_install -c constraints.txt "torch==2.16.0+cpu" 2>/dev/null; then return; fi
        say "pip does not find the CPU build of PyTorch, so it installs the default build, which has several GB."
        say "To avoid this, set PIP_EXTRA_INDEX_URL to PyTorch's index of CPU builds."
    fi
    pip_install -c constraints.txt torch
}

# Runs a command as root. It fails if sudo would ask for a password.
as_root() { if [ "$(id -u)" -eq 0 ]; then DEBIAN_FRONTEND=noninteractive "$@"; else sudo -n "$@"; fi; }

# Four test files run in parallel, even on two cores, because tests with processes often wait.
# If a test hangs, its pytest process exits (see faulthandler_timeout in pyproject.toml). No new process replaces it, because xdist could
# then wait forever with --dist loadfile (pytest-xdist issue 1378).
in_parallel=(-n 4 --dist loadfile --max-worker-restart=0)

# The exit status of pytest if its marks leave no test.
no_tests=5

# `test` runs these folders, and `test more` runs all others.
first_folders=(tests/end_to_end tests/unit)

# Prints the log only after a failure. With --quiet, MkDocs would not count its warnings, and a broken link would pass.
check_site() {
    local log
    log=$("$venv/bin/mkdocs" build --strict 2>&1) || { say "$log"; return 1; }
}

# Checks the JavaScript of the dashboard, with the version of TypeScript that compiles the sidebar.
check_javascript() {
    local version folder
    if ! command -v node >/dev/null || ! command -v npm >/dev/null; then
        say "The JavaScript is not checked, because Node.js or npm is not installed"
        return 0
    fi
    version=$(node -p 'require("./jupyter_ext/labextension/package.json").devDependencies.typescript') || return 1
    folder="$venv/typescript-$version"
    if [ ! -x "$folder/node_modules/.bin/tsc" ]; then
        npm install --prefix "$folder" --no-package-lock --no-audit --ignore-scripts "typescript@$version" >/dev/null || return 1
    fi
    "$folder/node_modules/.bin/tsc" --project jsconfig.json
}

check_scripts() {
    if ! command -v shellcheck >/dev/null; then
        say "The shell scripts are not checked, because ShellCheck is not installed"
        return 0
    fi
    shellcheck install.sh .ci/run
}

check_source() {
    local layers failed=0
    "$venv/bin/ruff" check --quiet . || failed=1
    "$venv/bin/ruff" format --check --quiet . || failed=1
    layers=$("$venv/bin/lint-imports" --no-cache --no-logo) || { say "$layers"; failed=1; }
    "$venv/bin/mypy" --no-error-summary || failed=1
    check_scripts || failed=1
    check_javascript || failed=1
    check_site || failed=1
    return "$failed"
}

# run_tests ARGUMENTS: checks the source and the documentation, and runs pytest with these arguments.
run_tests() {
    local checks failed=0
    check_source &  # in the background, because mypy uses only one core
    checks=$!
    "$venv/bin/python" -m pytest "${in_parallel[@]}" "$@" || failed=$?
    wait "$checks" || { failed=1; say "The checks of the source or the documentation reported errors, see above"; }
    return "$failed"
}

install_for_quick_tests() {
    install jupyter,examples test-more lint docs
    add_old_versions bokeh
    add_chromium
    add_shellcheck
}

# test_changed [COMMIT]: checks the source, and runs the quick tests that belong to the changes since this commit.
test_changed() {
    local listed paths
    listed=$(paths_of changed "$@")
    if [ -z "$listed" ]; then
        say "No test belongs to the changed files, so only the source and the documentation are checked."
        check_source
        return
    fi
    read -ra paths <<<"$listed"
    say "These tests belong to the changed files: $listed"
    run_tests -m "not slow" "${paths[@]}" || [ $? -eq "$no_tests" ]
}

all_parts=(source notebook loops browser maps cluster libraries gpus random soak slurm engines ssh)

# Prints the paths of a part of `test all`, or of `changed`. tests/parts.py has the rules.
paths_of() { "$venv/bin/python" -m tests.parts "$@"; }

# pytest_of PART ARGUMENTS: runs pytest on the tests of a part.
pytest_of() {
    local paths
    read -ra paths <<<"$(paths_of "$1")"
    "$venv/bin/python" -m pytest --need-packages --durations=10 "${@:2}" "${paths[@]}"
}

# Runs the tests of a part in parallel, and then its tests that need a whole core.
pytest_in_parallel() {
    local failed=0
    pytest_of "$1" "${in_parallel[@]}" -m "not serial and not random" -o faulthandler_timeout=3660 || failed=1
    pytest_of "$1" -m serial || [ $? -eq "$no_tests" ] || failed=1
    return "$failed"
}

# The values of faulthandler_timeout exceed the longest time limit of a test.
run_part() {
    local failed=0 began=$SECONDS result=passed
    case "$1" in
        source)
            check_source || failed=1
            "$venv/bin/python" -m tests.dask_types || failed=1
            pytest_in_parallel source || failed=1
            "$venv/bin/python" -m pytest "${in_parallel[@]}" -p tests.support.jumping_clock -m "not slow" tests/unit || failed=1
            ;;
        random) pytest_of random "${in_parallel[@]}" -m random -o faulthandler_timeout=3660 tests/integration || failed=1 ;;
        soak) pytest_of soak -o faulthandler_timeout=3660 || failed=1 ;;
        engines | slurm | ssh) pytest_of "$1" -o faulthandler_timeout=1260 || failed=1 ;;
        *) pytest_in_parallel "$1" || failed=1 ;;
    esac
    if [ "$failed" -ne 0 ]; then result=failed; fi
    say "The part $1 has $result after $((SECONDS - began)) s" | tee -a "$summary"
    return "$failed"
}

# run_parts PART...: continues after a failure, and repeats the result of each part at the end.
run_parts() {
    local part summary slurm="" failed=0
    summary=$(mktemp)
    for part in "$@"; do
        if [ "$part" = slurm ] && [[ " $* " == *" slurm engines "* ]]; then
            run_part slurm >"$venv/slurm.log" 2>&1 &  # its tests mostly wait for time limits
            slurm=$!
            continue
        fi
        run_part "$part" || failed=1
        if [ -n "$slurm" ]; then
            wait "$slurm" || failed=1
            cat "$venv/slurm.log"
            slurm=""
        fi
    done
    if [ $# -gt 1 ]; then cat "$summary"; fi
    rm "$summary"
    return "$failed"
}

case "$*" in
    "")
        install jupyter,examples
        compile_packages
        say "RustRay is installed. Next: $venv/bin/jupyter rustray start --lab"
        ;;
    demo)
        install notebook,examples
        "$venv/bin/python" examples/demo.py
        say "To use RustRay in JupyterLab: ./install.sh && $venv/bin/jupyter rustray start --lab"
        ;;
    docs)
        install notebook docs
        exec "$venv/bin/mkdocs" serve
        ;;
    test)
        say "With the installation, these tests take about 7 minutes on two quiet cores, and 21 on a busy machine."
        install jupyter test
        add_chromium
        # Each process of pytest collects all tests again. For these short tests, more than three would not pay off.
        "$venv/bin/python" -m pytest "${in_parallel[@]}" -n 3 -m "not slow" "${first_folders[@]}"
        ;;
    "test more")
        install_for_quick_tests
        run_tests -m "not slow" "${first_folders[@]/#/--ignore=}"
        ;;
    "test changed" | "test changed "*)
        install_for_quick_tests
        test_changed "${@:3}"
        ;;
    "test all" | "test all "*)
        chosen=("${all_parts[@]}")
        if [ $# -gt 2 ]; then chosen=("${@:3}"); fi
        for part in "${chosen[@]}"; do
            [[ " ${all_parts[*]} " == *" $part "* ]] || die "there is no part '$part'. The parts are: ${all_parts[*]}"
        done
        create_venv
        "$venv/bin/python" -c 'import sys; sys.exit(sys.version_info >= (3, 15))' \
            || die "Ray has no wheels for Python 3.15. Run: PYTHON=python3.14 ./install.sh test all"
        if [[ " ${chosen[*]} " == *" gpus "* && "$(uname)" = Linux ]]; then
            say "Installing PyTorch's build for CUDA, which has several GB"
            pip_install -c constraints.txt "torch===2.16.0"  # `==` would accept the CPU build
        fi
        add_pytorch  # first, because the group `libraries` would bring the default build
        install jupyter,examples,engines test-more lint docs libraries test-engines release
        add_old_versions bokeh
        add_old_versions lowest
        add_ssh_wheels
        add_chromium
        add_shellcheck
        add_servers
        run_parts "${chosen[@]}"
        ;;
    *)
        die "usage: ./install.sh [demo|docs|test|test changed [COMMIT]|test more|test all [PART...]]"
        ;;
esac
