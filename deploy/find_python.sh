#!/bin/sh
# Prints the Python that make uses to create its environment: the first optimized one on the PATH,
# or else the first usable one. pyenv builds Python without optimization by default.

# Debian's Python lacks ensurepip, and so cannot create an environment, without python3-venv.
is_usable='import ensurepip, sys; sys.exit(sys.version_info < (3, 15))'
is_optimized='import runpy, sys; sys.exit(runpy.run_path(sys.argv[1])["is_slow_here"]())'
build="${0%/*}/../broker/cli/node/python_build.py"

first=
IFS=:
for name in python3 'python3.[1-9][0-9]' python; do
    for folder in $PATH; do
        for python in "$folder"/$name; do
            "$python" -c "$is_usable" 2>/dev/null || continue
            if "$python" -c "$is_optimized" "$build"; then
                echo "$python"
                exit
            fi
            first="${first:-$python}"
        done
    done
done
if [ -z "$first" ]; then
    echo "RaftMQ needs Python 3.15 with the venv module, which uv and conda-forge provide." >&2
    exit 1
fi
echo "$first"
