# Sourced by ./demo, ./check and ./package: what they need before they start. Expects ROOT, the checkout.
#
# Installs Debian packages only if something is missing, and Python packages only if pyproject.toml or the native extension
# has changed since.

VENV="$ROOT/.venv"
WORK="$ROOT/.shoal"

say() { printf '%s\n' "$*"; }

fail() { # what: where: what to do next
    printf '%s: %s\n' "$(basename "$0")" "$*" >&2
    exit 1
}

now() { date +%s.%N; }

since() { # seconds since $1, with one decimal
    awk -v start="$1" -v end="$(now)" 'BEGIN { printf "%.1f", end - start }'
}

# is_usable PYTHON: it is new enough, and can make a virtual environment and compile extensions.
is_usable() {
    "$1" -c 'import ensurepip, os, sysconfig, sys
sys.exit(sys.version_info < (3, 14) or not os.path.exists(sysconfig.get_path("include") + "/Python.h"))' 2>/dev/null
}

# find_python: sets PYTHON to the first usable interpreter, or fails. That of .python-version comes first, because all
# libraries of the tests are built for it. For another, make .venv yourself.
find_python() {
    for PYTHON in "$VENV/bin/python" "python$(cat "$ROOT/.python-version")" python3 python3.15; do
        is_usable "$PYTHON" && return
    done
}

# What the packages are needed for is tested, not whether dpkg knows them: that also works on other systems.
something_is_missing() {
    local command file
    for command in "${COMMANDS[@]}"; do
        command -v "$command" >/dev/null || return 0
    done
    for file in "${FILES[@]}"; do
        [ -e "$file" ] || return 0
    done
    ! pkg-config --exists fuse3 libssl libxxhash || ! "$PYTHON" -c 'import ctypes; ctypes.CDLL("libisal.so.2")' 2>/dev/null
}

# apt_patiently LOG ARGUMENT...: apt-get, which waits up to ten minutes while another one runs, as after a boot. Its own
# option for that, DPkg::Lock::Timeout, does not cover the locks of the lists and of the downloads.
apt_patiently() {
    local log=$1 attempt
    shift
    for attempt in $(seq 120); do
        LC_ALL=C apt-get "$@" >"$log" 2>&1 </dev/null && return 0
        grep -q '^E: Could not get lock' "$log" || return 1
        [ "$attempt" != 1 ] || say "waiting for another apt to end"
        sleep 5
    done
    return 1
}

apt_install() { # PACKAGE...
    local log="$WORK/apt.log"
    command -v apt-get >/dev/null || fail "packages: no apt-get here: install the like of: $*"
    say "installing Debian packages: $*"
    export DEBIAN_FRONTEND=noninteractive
    { apt_patiently "$log" update && apt_patiently "$log" install -y --no-install-recommends "$@"; } ||
        fail "apt-get: failed: read $log"
}

# install_debian: needs root only if something is missing.
install_debian() {
    something_is_missing || return 0
    [ "$(id -u)" = 0 ] || fail "packages: some are missing: run as root once, or install: ${PACKAGES[*]}"
    apt_install "${PACKAGES[@]}"
}

# make_venv: afterwards .venv exists and has pip, which one that uv has made lacks.
make_venv() {
    if [ "$PYTHON" = "$VENV/bin/python" ]; then
        "$PYTHON" -c 'import pip' 2>/dev/null || "$PYTHON" -m ensurepip
    else
        # By its real path: tests run it as other users, who may be unable to follow a link in root's home.
        "$("$PYTHON" -c 'import os, sys; print(os.path.realpath(sys.executable))')" -m venv --clear "$VENV"
    fi
}

# stamp FILE...: what an installation depends on. `.venv/installed` has a line for each that was made, so that a second run is
# quick.
stamp() { printf '%s %s' "$(cat "$@" | sha256sum | cut -c -64)" "$ROOT"; }

is_installed() { [ -x "$VENV/bin/shoal" ] && grep -qxF "$1" "$VENV/installed" 2>/dev/null; }

pip_install() { "$VENV/bin/python" -m pip install --quiet --disable-pip-version-check --no-input "$@" </dev/null; }

# install_shoalfs: the checkout, its native extensions and the libraries that it runs on, into .venv.
install_shoalfs() {
    local log="$WORK/pip.log" wanted
    # With PYTHONDONTWRITEBYTECODE each of thousands of processes would compile the source again. A module with a
    # syntax error is reported by whatever imports it.
    "$PYTHON" -m compileall -qq "$ROOT"/src/shoalfs/{,*/} || true
    wanted=$(stamp "$ROOT"/{pyproject.toml,hatch_build.py,*/native/*.py,*/native/*.[ch],{transport,mds}/*/*.[ch],fs/{engine,native/*}/*.[ch]})
    ! is_installed "$wanted" || return 0
    say "installing shoalfs into .venv"
    make_venv >"$log" 2>&1 || fail "venv: cannot be made: read $log"
    pip_install -e "$ROOT" >"$log" 2>&1 || fail "pip: failed: read $log"
    printf '%s\n' "$wanted" >"$VENV/installed"
}

# install_extra NAME: the libraries of this extra, and of `dev`. By uv, because pip takes minutes to unpack the 7 GB of
# PyTorch and TensorFlow.
install_extra() {
    local log="$WORK/uv.log" wanted options=(--python "$VENV/bin/python" --requirements "$ROOT/pyproject.toml" --extra dev)
    wanted="$(stamp "$ROOT/pyproject.toml") $1"
    ! is_installed "$wanted" || return 0
    say "installing the libraries of [$1] into .venv"
    # uv compiles all of the environment or nothing. With PyTorch that takes minutes, and the tests import a small part.
    compgen -G "$VENV/lib/*/site-packages/torch" >/dev/null || [ "$1" != dev ] || options+=(--compile-bytecode)
    { pip_install 'uv>=0.14,<0.15' && "$VENV/bin/uv" pip install "${options[@]}" --extra "$1"; } >"$log" 2>&1 ||
        fail "uv: failed: read $log"
    printf '%s\n' "$wanted" >>"$VENV/installed"
}

COMMANDS=(gcc pkg-config fusermount3)
FILES=()
PACKAGES=(gcc libc6-dev pkg-config libfuse3-dev libssl-dev libxxhash-dev fuse3 libisal2)
{ mkdir -p "$WORK" 2>/dev/null && [ -w "$WORK" ]; } ||
    fail "$WORK: cannot be written: run this as its owner, or in a checkout of your own"
find_python || fail "python: no Python 3.14 or newer with venv and headers on PATH: see docs/guide/install.md"
