# Python 3.14 with conda-forge's CPU build of PyTorch.
source "$(dirname "$0")/common.sh"

install_platform() {
  conda_environment python=3.14 'pytorch=*=cpu_generic*'
  python_packages --python "$folder/env/bin/python" --editable "$folder/tree[demo,test]" numpy==2.6.0
  cat >"$folder/python" <<END
#!/bin/sh
cd "$folder/tree" && exec "$folder/env/bin/python" "\$@"
END
}

prepare
# One build of the kernels serves every Python.
find flwr_robustcomp/kernels -name kernels.clib -exec cp -p {} "$folder/tree/flwr_robustcomp/kernels" \;
