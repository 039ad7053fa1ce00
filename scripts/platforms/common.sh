# Shared by the installers, which run from the clone as `bash scripts/platforms/NAME.sh FOLDER`, with uv on the PATH.
# Each writes FOLDER/python, which runs the platform's Python in FOLDER/tree. That is a copy of the clone, because each
# platform needs kernels of its own.
set -euo pipefail
mkdir -p "$1"
folder=$(cd "$1" && pwd)
inputs=$(cat "$0" pyproject.toml constraints.txt | cksum)

fail() {
  echo "$0: $1" >&2
  exit 1
}

debian_packages() {
  command -v apt-get >/dev/null || fail "this platform needs Debian 12"
  if dpkg --status "$@" >/dev/null 2>&1; then return; fi
  [ "$(id -u)" = 0 ] || fail "first run: sudo apt-get install --no-install-recommends $*"
  apt-get -qq update
  apt-get -qq install --yes --no-install-recommends "$@" >/dev/null
}

conda_environment() {
  command -v micromamba >/dev/null || fail "this platform needs micromamba on the PATH"
  rm -rf "$folder/env"
  micromamba create --quiet --yes --no-pyc --prefix "$folder/env" --override-channels --channel conda-forge "$@"
}

# Each installer chooses a PyTorch that brings no CUDA. Later Pythons also get a later NumPy than the pinned one.
python_packages() {
  grep -Ev '^(numpy|torch)' constraints.txt >"$folder/constraints.txt"
  CC=false uv pip install --quiet --constraints "$folder/constraints.txt" "$@"
}

# Renew the copy of the clone, and call the installer's function `install_platform` if its inputs have changed.
prepare() {
  rm -rf "$folder/tree"
  mkdir "$folder/tree"
  git ls-files -z --cached --others --exclude-standard | tar --create --null --files-from - --ignore-failed-read |
    tar --extract --directory "$folder/tree"
  if [ "$(cat "$folder/installed" 2>/dev/null)" != "$inputs" ]; then
    install_platform
    chmod +x "$folder/python"
    echo "$inputs" >"$folder/installed"
  fi
}
