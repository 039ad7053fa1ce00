# Debian's arm64 Python under qemu-user, with aarch64 wheels and cross-compiled kernels.
source "$(dirname "$0")/common.sh"

# With a state of its own, so that the system gets no second architecture.
arm_apt() {
  apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 \
    -o Dir::State="$folder/apt" -o Dir::State::status="$folder/apt/status" -o Dir::Cache="$folder/apt" "$@"
}

install_platform() {
  rm -rf "$folder"/{apt,root,site}
  mkdir -p "$folder"/apt/{lists,archives}/partial
  touch "$folder/apt/status"
  arm_apt update
  arm_apt install --yes --download-only --no-install-recommends python3.11 libstdc++6 libgomp1
  for package in "$folder"/apt/archives/*.deb; do dpkg-deb --extract "$package" "$folder/root"; done
  python_packages --python python3 --python-platform aarch64-manylinux_2_36 --python-version 3.11 --only-binary :all: \
    --target "$folder/site" --requirements pyproject.toml --extra demo --extra test torch==2.9.1
  # The Cortex-A72 is the Raspberry Pi 4's. With -0, sys.executable is this script, so subprocesses are emulated too.
  cat >"$folder/emulated" <<END
#!/bin/sh
export PYTHONHOME="$folder/root/usr" PYTHONPATH="\${PYTHONPATH:+\$PYTHONPATH:}$folder/tree:$folder/site"
exec qemu-aarch64 -cpu cortex-a72 -L "$folder/root" -0 "$folder/emulated" "$folder/root/usr/bin/python3.11" "\$@"
END
  chmod +x "$folder/emulated"
  cat >"$folder/python" <<END
#!/bin/sh
export CC=aarch64-linux-gnu-gcc
cd "$folder/tree" && exec "$folder/emulated" "\$@"
END
}

debian_packages qemu-user gcc-aarch64-linux-gnu libc6-dev-arm64-cross
prepare
"$folder/python" -c 'from flwr_robustcomp.kernels.build import build; build()'
