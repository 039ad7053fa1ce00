# Windows' Python 3.12 and Windows wheels under Debian 12's Wine 8. As on most Windows machines, there is no C compiler.
source "$(dirname "$0")/common.sh"

install_platform() {
  conda_environment --platform win-64 python=3.12
  python_packages --python python3 --python-platform x86_64-pc-windows-msvc --python-version 3.12 --only-binary :all: \
    --target "$folder/env/Lib/site-packages" --requirements pyproject.toml --extra demo --extra test \
    "$(grep '^torch==' constraints.txt)" numpy==2.6.0 pip hatchling editables
  # Without KMP_AFFINITY, PyTorch's OpenMP calls GetNumaNodeProcessorMaskEx, which Wine lacks.
  # Python finds its standard streams invalid if they are files, hence the pipes.
  cat >"$folder/wine" <<END
#!/usr/bin/env bash
set -o pipefail
unset PYTHONPATH PYTHONPYCACHEPREFIX PYTHONUTF8 PYTHONIOENCODING
export KMP_AFFINITY=disabled LC_ALL=C.UTF-8 WINEDEBUG=-all WINEPREFIX="$folder/prefix"
export WINEPATH="Z:$folder/env;Z:$folder/env/Library/bin;Z:$folder/env/Scripts"
export WINEDLLOVERRIDES="mscoree,mshtml,winemenubuilder.exe,winedbg.exe=d;ucrtbase,msvcp140,vcruntime140,vcruntime140_1,vcomp140=n,b"
[ -p /dev/stdin ] || exec < <(:)
"$(dpkg --listfiles wine64 | grep 'wine/wine64$')" "\$@" 2> >(cat >&2) | cat
END
  cat >"$folder/python" <<END
#!/bin/sh
cd "$folder/tree" && exec "$folder/wine" "$folder/env/python.exe" "\$@"
END
  chmod +x "$folder/wine" "$folder/python"
  "$folder/wine" winecfg -v win10
  fill_gaps
  "$folder/python" -m pip install --quiet --no-index --no-deps --no-build-isolation --editable .
}

fill_gaps() (
  cd "$folder"
  # Wheels written in Rust need one function of bcryptprimitives.dll, which this library forwards to an older one.
  printf 'LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >prng.def
  echo nop | as -o empty.o
  objcopy -O pe-x86-64 empty.o empty.obj
  ld -m i386pep --shared -e 0 empty.obj prng.def -o prefix/drive_c/windows/system32/bcryptprimitives.dll
  # A WMI query hangs, and CopyFile2 is missing. Python can do without both.
  rm env/DLLs/_wmi.pyd
  printf 'import _winapi\ndel _winapi.CopyFile2\n' >env/Lib/site-packages/sitecustomize.py
)

debian_packages wine wine64 binutils
prepare
