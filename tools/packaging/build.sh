#!/usr/bin/env bash
# Builds a package into target/package. `cargo xtask package` runs this script.
#
#   tools/packaging/build.sh binary|deb|image|chart|operator|all [--arch x86_64|aarch64] [--binary PATH]
#
# Without --binary, it builds a `dist` binary that needs only glibc 2.28, with a C toolchain from
# conda-forge (which needs micromamba). Packages for another architecture than this machine's need
# qemu-user, and Debian's cross libraries and binutils. Two more commands serve the Dockerfile and the
# tests:
#
#   tools/packaging/build.sh rootfs --binary PATH              the files of the image
#   tools/packaging/build.sh cargo [--arch ARCH] ARGUMENT...   Cargo with that toolchain
set -euo pipefail
umask 022

GLIBC=2.28
top=$(realpath "$(dirname "$0")/../..")
arch=$(uname -m)
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$top/Cargo.toml")
binary=
# The package `operator` is the image of another program.
program=stria manifest=Cargo.toml

fail() {
    printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
    exit 1
}

need() {
    command -v "$1" >/dev/null || fail "$1 is not installed" "install $2"
}

# Runs the packaged binary, in an emulator if it is for another architecture.
run_binary() {
    "${emulator[@]}" "$work/stria" "$@"
}

portable_cargo() {
    local prefix=$target/tools/portable-$arch platform=linux-${arch/x86_64/64}
    local gcc=$prefix/bin/$arch-conda-linux-gnu-gcc name=${triple//-/_}
    if [ ! -x "$gcc" ]; then
        need micromamba "micromamba, or pass --binary"
        micromamba create -q -y -p "$prefix" -c conda-forge "gcc_impl_$platform=14" "sysroot_$platform=$GLIBC"
    fi
    # This compiler would add its own directory to the binary's library search path.
    sed -i -E 's/-rpath [^ }]+//g' "$("$gcc" -print-file-name=specs)"
    # `cargo xtask` sets variables that the build script of ring watches.
    unset "${!CARGO_PKG_@}" "${!CARGO_MANIFEST_@}"
    env "CC_$name=$gcc" "AR_$name=$gcc-ar" "CARGO_TARGET_${name^^}_LINKER=$gcc" \
        "CARGO_BUILD_TARGET=$triple" "CARGO_TARGET_DIR=$target/portable" "${CARGO:-cargo}" "$@"
}

# Prints the oldest glibc that can run a binary.
glibc_of() {
    readelf --version-info "$1" | grep -o 'GLIBC_[0-9.]\+' | cut -d_ -f2 | sort -V | tail -n 1
}

# Puts the binary into $work/stria. It keeps its symbols and unwind tables, which flame graphs need.
prepare_binary() {
    [ ! -e "$work/stria" ] || return 0
    need "${cross}strip" "binutils${cross:+-${arch/_/-}-linux-gnu}"
    if [ -n "$cross" ]; then
        need "${emulator[0]}" qemu-user
        [ -e "$libraries/lib/libgcc_s.so.1" ] ||
            fail "$libraries has no C library" "install libc6-$machine-cross and libgcc-s1-$machine-cross"
    fi
    if [ -z "$binary" ]; then
        portable_cargo build --profile dist --locked --manifest-path "$manifest" --bin "$program"
        binary=$target/portable/$triple/dist/$program
        [ "$(printf '%s\n' "$GLIBC" "$(glibc_of "$binary")" | sort -V | tail -n 1)" = "$GLIBC" ] ||
            fail "the binary needs glibc $(glibc_of "$binary")" "unset RUSTFLAGS and CFLAGS"
    fi
    readelf --file-header "$binary" | grep -qi "Machine:.*${arch/_/-}" ||
        fail "$binary is not for $arch" "pass its architecture with --arch"
    "${cross}strip" --strip-debug -o "$work/stria" "$binary"
    version=$(run_binary --version | cut -d' ' -f2)
    collect_licenses | gzip -9n >"$work/third-party-licenses.gz"
}

# Prints the license and the license files of every crate in the binary.
collect_licenses() {
    local name number license file
    "${CARGO:-cargo}" tree --locked --manifest-path "$manifest" --package "$program" \
        --target "$triple" --edges normal,no-proc-macro --prefix none --format '{p} {l}' |
        grep -v '^stria' | sed 's/ (\*)$//' | sort -u | while read -r name number license; do
        printf '\n======== %s %s: %s (https://crates.io/crates/%s)\n\n' "$name" "${number#v}" "$license" "$name"
        for file in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$name-${number#v}"/{LICEN[CS]E,COPYING,NOTICE}*; do
            if [ -f "$file" ]; then cat "$file"; fi
        done
    done
}

# Installs the binary and its licenses below the prefix $1.
install_binary() {
    prepare_binary
    install -D -m 755 "$work/stria" "$1/bin/$program"
    install -D -m 644 -t "$1/share/doc/stria" LICENSE "$work/third-party-licenses.gz"
}

# Installs the binary, man pages, completions and examples below the prefix $1. $2 is the name of
# zsh's directory, which depends on the prefix.
install_all() {
    install_binary "$1"
    install -D -m 644 -t "$1/share/doc/stria/examples" tools/packaging/examples/*
    run_binary tools manual "$1/share/man/man1"
    gzip -9n "$1"/share/man/man1/*.1
    mkdir -p "$1"/share/{bash-completion/completions,fish/vendor_completions.d,"zsh/$2"}
    run_binary tools completions bash >"$1/share/bash-completion/completions/stria"
    run_binary tools completions fish >"$1/share/fish/vendor_completions.d/stria.fish"
    run_binary tools completions zsh >"$1/share/zsh/$2/_stria"
}

build_binary() {
    prepare_binary
    local name=stria-$version-linux-$arch
    install_all "$work/$name" site-functions
    install -m 644 -t "$work/$name/share/doc/stria/examples" cluster/stria.service cluster/stria.env
    tar -C "$work" --owner=0 --group=0 --sort=name -czf "$out/$name.tar.gz" "$name"
    echo "$out/$name.tar.gz (needs glibc $(glibc_of "$work/stria"))"
}

build_deb() {
    need dpkg-deb dpkg
    local root=$work/deb
    install_all "$root/usr" vendor-completions
    mv "$root/usr/share/doc/stria/LICENSE" "$root/usr/share/doc/stria/copyright"
    install -D -m 644 -t "$root/lib/systemd/system" cluster/stria.service
    install -D -m 600 -t "$root/etc/stria" cluster/stria.env
    install -D -m 755 -t "$root/DEBIAN" tools/packaging/debian/{postinst,prerm,postrm}
    echo /etc/stria/stria.env >"$root/DEBIAN/conffiles"
    (cd "$root" && find lib usr -type f -exec md5sum {} + | sort -k 2 >DEBIAN/md5sums)
    VERSION=${version/-/\~} MACHINE=$machine GLIBC=$(glibc_of "$work/stria") KIB=$(du -sk "$root" | cut -f1) \
    MAINTAINER="${DEBFULLNAME:-The Stria developers} <${DEBEMAIL:-stria@example.invalid}>" \
        perl -pe 's/@(\w+)@/$ENV{$1}/g' tools/packaging/debian/control >"$root/DEBIAN/control"
    # Older releases of dpkg cannot read zstd.
    dpkg-deb --root-owner-group -Zgzip --build "$root" "$out/stria_${version}_$machine.deb" >/dev/null
    echo "$out/stria_${version}_$machine.deb"
}

# Prints the paths of the binary's libraries and of its loader, as the binary sees them.
needed_libraries() {
    if [ -n "$cross" ]; then
        "${emulator[@]}" -E LD_TRACE_LOADED_OBJECTS=1 "$work/stria"
    else
        ldd "$work/stria"
    fi | grep -o '/[^ ]*'
}

# Collects the binary and this machine's copies of the libraries and CA certificates that it needs.
build_rootfs() {
    local root=$1/rootfs library place bundle libc
    rm -rf "$root"
    install_binary "$root/usr"
    libc=$(needed_libraries | grep '/libc\.so\.6$')
    for library in $(needed_libraries); do
        # The image has no ld.so.cache, so its loader finds only the libraries beside libc.
        place=${libc%/*}/${library##*/}
        if [[ $library = */ld-* ]]; then place=$library; fi
        install -D -m 755 "$libraries$library" "$root$place"
    done
    # Before version 2.34, glibc loads its resolver at run time.
    for library in "${libc%/*}"/{libnss_dns,libnss_files,libresolv}.so.2; do
        if [ -e "$libraries$library" ]; then install -D -m 755 "$libraries$library" "$root$library"; fi
    done
    for library in libc6 libgcc-s1 ca-certificates; do
        bundle=/usr/share/doc/$library/copyright
        if [ -e "$bundle" ]; then install -D -m 644 "$bundle" "$root$bundle"; fi
    done
    for bundle in "${CA_BUNDLE:-}" /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt; do
        if [ -f "$bundle" ]; then break; fi
    done
    [ -f "$bundle" ] || fail "this machine has no CA certificates" "install ca-certificates, or set CA_BUNDLE"
    install -D -m 644 "$bundle" "$root/etc/ssl/certs/ca-certificates.crt"
    echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
    echo 'stria:x:9000:9000::/data:/nonexistent' >"$root/etc/passwd"
    echo 'stria:x:9000:' >"$root/etc/group"
    # The group root may write, for a container in which root has no capabilities.
    install -d -m 775 "$1/data/data"
}

build_image() {
    need docker Docker
    build_rootfs "$work/image/target/package"
    # The last stage of the Dockerfile, with the files of the first one in its context.
    sed -n '/^FROM scratch/,$p' "$(dirname "$manifest")/Dockerfile" |
        sed 's|--from=build ||; s| /stria/| |' >"$work/image/Dockerfile"
    # An image that this machine cannot run must not replace one that it can.
    local tags=(--tag "$program:$version${cross:+-$machine}")
    if [ -z "$cross" ]; then tags+=(--tag "$program:latest"); fi
    docker build --quiet --platform "linux/$machine" "${tags[@]}" "$work/image" >/dev/null
    docker save "${tags[1]}" | gzip -n >"$out/$program-$version-image-$arch.tar.gz"
    echo "$out/$program-$version-image-$arch.tar.gz (and ${tags[1]} in Docker)"
}

build_chart() {
    need helm Helm
    helm lint --quiet --strict tools/packaging/helm/stria
    helm package tools/packaging/helm/stria --version "$version" --app-version "$version" --destination "$out" >/dev/null
    echo "$out/stria-$version.tgz"
}

kind=${1:-}
shift || true
while [ $# -ge 2 ]; do
    case $1 in
    --arch) arch=$2 ;;
    --binary)
        [ -x "$2" ] || fail "$2 is not an executable" "pass the path of a stria binary"
        binary=$(realpath "$2")
        ;;
    *) break ;;
    esac
    shift 2
done
if [ "$kind" != cargo ] && [ $# != 0 ]; then kind=; fi
# Debian and Docker call the architecture $machine.
case $arch in
x86_64) machine=amd64 ;;
aarch64) machine=arm64 ;;
*) fail "there are no packages for $arch" "pass --arch x86_64 or --arch aarch64" ;;
esac
triple=$arch-unknown-linux-gnu
# For another architecture: the prefix of its binutils, the root of its libraries, and its emulator.
cross='' libraries='' emulator=()
if [ "$arch" != "$(uname -m)" ]; then
    cross=$arch-linux-gnu- libraries=/usr/$arch-linux-gnu
    emulator=("qemu-$arch" -L "$libraries")
fi
cd "$top"
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
out=$target/package
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$out"

case $kind in
cargo) portable_cargo "$@" ;;
rootfs) build_rootfs "$out" ;;
binary | deb | image | chart) "build_$kind" ;;
operator)
    program=stria-operator manifest=cluster/operator/Cargo.toml
    build_image
    ;;
all)
    # Fail before the long build rather than after it.
    need dpkg-deb dpkg && need helm Helm && need docker Docker
    for kind in binary deb image chart; do "build_$kind"; done
    ;;
*)
    echo "usage: cargo xtask package binary|deb|image|chart|operator|all [--arch x86_64|aarch64] [--binary PATH]" >&2
    exit 2
    ;;
esac
(cd "$out" && find . -maxdepth 1 -type f -name 'stria*' -printf '%P\n' | sort | xargs -r sha256sum >SHA256SUMS)
