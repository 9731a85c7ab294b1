# Usage, in bash: source .ci/programs.sh FOLDER
#
# Provides the programs without which tests would be skipped. Missing ones are unpacked from the
# distribution's packages into FOLDER, an absolute path. This starts no service, and needs root only
# if the package lists must be updated.

# unpack FOLDER PACKAGE...: also unpacks the dependencies that are not installed.
unpack() (
    mkdir -p "$1" && cd "$1" && shift &&
        plan="$(apt-get install --simulate --reinstall --no-install-recommends "$@")" &&
        apt-get download -qq $(awk '/^Inst /{print $2}' <<<"$plan") &&
        for file in *.deb; do dpkg-deb --extract "$file" . || exit; done
)

# Prints the package of each program that the tests would not find.
missing_packages() {
    command -v openssl >/dev/null || echo openssl
    command -v promtool >/dev/null || echo prometheus
    command -v redis-server >/dev/null || echo redis-server
    command -v rabbitmq-server >/dev/null || echo rabbitmq-server
    command -v pgbouncer >/dev/null || echo pgbouncer
    command -v memcached >/dev/null || echo memcached
    command -v "${CHROMIUM:-chromium}" >/dev/null || echo chromium
    command -v initdb >/dev/null || compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null ||
        echo postgresql
}

provide_programs() {
    local root="$1" missing=($(missing_packages)) folder
    test "${#missing[@]}" -gt 0 || return 0

    echo "Unpacking ${missing[*]}"
    # The package lists may be outdated, or missing on a new machine.
    unpack "$root" "${missing[@]}" 2>/dev/null ||
        { apt-get update -qq && unpack "$root" "${missing[@]}"; } ||
        { echo "Cannot download these programs. Install them: ${missing[*]}" >&2; return 1; }

    # The wrapper scripts in bin and sbin work only when installed, so those folders come last.
    for folder in "$root"/usr/{lib/{chromium,postgresql/*/bin,rabbitmq/lib/*/sbin},bin,sbin}; do
        test ! -d "$folder" || PATH+=":$folder"
    done
    for folder in "$root"/{,usr/}lib/*-linux-gnu{,/pulseaudio}; do
        test ! -d "$folder" || export LD_LIBRARY_PATH="${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}$folder"
    done
    # Erlang and Fontconfig name the folders in which they would be installed.
    test ! -f "$root/usr/lib/erlang/bin/erl" ||
        sed -i "s,=/usr/lib/erlang,=$root/usr/lib/erlang," "$root/usr/lib/erlang/bin/erl"
    if test -f "$root/etc/fonts/fonts.conf"; then
        sed -i "s,<dir>/usr/local/share/fonts,<dir>$root/usr/share/fonts," "$root/etc/fonts/fonts.conf"
        export FONTCONFIG_PATH="$root/etc/fonts"
    fi

    missing=($(missing_packages))
    test "${#missing[@]}" -eq 0 || { echo "Still not found. Install: ${missing[*]}" >&2; return 1; }
}

# An upgrade test runs an application of the previous release on this Python.
provide_older_python() {
    PYENV_VERSION=3.12 python3.12 -c 'import ensurepip' 2>/dev/null && return
    micromamba create --quiet --yes --prefix "$1/python3.12" --channel conda-forge python=3.12 ||
        { echo "Install Python 3.12, or micromamba to download it." >&2; return 1; }
    mkdir -p "$1/older-python" && ln -sf "$1/python3.12/bin/python3.12" "$1/older-python/" &&
        PATH="$1/older-python:$PATH"
}

provide_programs "$1" && provide_older_python "$1"
