#!/usr/bin/env bash
# Cross-compiles the server for AArch64 on x86-64, and tests it.
#
#   tools/packaging/aarch64.sh X86_64_BINARY [packages|store|conformance]...
#
# packages     builds the archive, the .deb and the image, and runs the binary of the last two
# store        exchanges a store with erasure-coded objects between the architectures
# conformance  runs the conformance cases
#
# The last two boot Debian's kernel with 16 KiB pages in QEMU. The script needs root, and Rust's
# standard library for aarch64-unknown-linux-gnu. It installs the other tools with apt-get.
set -euo pipefail
native=$(realpath "$1")
cd "$(dirname "$0")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
built=$target/portable/aarch64-unknown-linux-gnu/release
guest=$target/tools/aarch64-guest
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT

# The functions that both machines use. A store remembers the paths of its drives, so $work has the
# same path in the guest.
cat >"$work/store.sh" <<EOF
cd $work/shared
export STRIA_ROOT_ACCESS_KEY=admin STRIA_ROOT_SECRET_KEY=secret-of-admin STRIA_CONFIG=stria.toml
EOF
cat >>"$work/store.sh" <<'EOF'
eventually() {
    for _ in $(seq 300); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 1
    done
    "$@"
}
start() {
    "$stria" serve &
    server=$!
    eventually "$stria" bucket list
}
stop() {
    kill $server
    wait $server
}
counts() {
    "$stria" cluster status --json | grep -Eq "\"$1\": *[1-9]"
}
url() {
    echo "http://127.0.0.1:19000/public/$1"
}
check_objects() {
    for name in objects/*; do
        eventually wget -q -O copy "$(url "$1/$name")"
        cmp copy "$name"
    done
}
EOF

# Downloads the guest's kernel and BusyBox without adding an architecture to this machine.
fetch_guest() {
    [ ! -e "$guest/initramfs" ] || return 0
    rm -rf "$guest"
    mkdir -p "$guest"/{lists/partial,files,tree/mnt,tree/dev}
    local apt=(-o APT::Architecture=arm64 -o APT::Architectures=arm64 -o "Dir::State::Lists=$guest/lists"
        -o "Dir::Cache=$guest" -o Dir::State::status=/dev/null -o APT::Sandbox::User=root)
    local kernel package module
    apt-get "${apt[@]}" update -qq
    kernel=$(apt-cache "${apt[@]}" pkgnames linux-image-6 | grep -E '^linux-image-6\.[0-9]+\..*arm64-16k$' | sort -V | tail -n 1)
    (cd "$guest" && apt-get "${apt[@]}" download -qq "$kernel" busybox-static)
    for package in "$guest"/*.deb; do dpkg-deb --extract "$package" "$guest/files"; done
    cp "$guest"/files/boot/vmlinuz-* "$guest/kernel"
    install -D "$(find "$guest/files" -type f -path '*/bin/busybox')" "$guest/tree/bin/busybox"
    cat >"$guest/tree/init" <<'EOF'
#!/bin/busybox sh
/bin/busybox --install -s /bin
for module in /*.ko; do insmod "$module"; done
mkdir /proc
mount -t proc proc /proc
mount -t devtmpfs dev /dev
mount -t ext4 /dev/vda /mnt
cp -a /bin /mnt
for directory in dev proc sys; do mkdir -p /mnt/$directory; done
mount -t devtmpfs dev /mnt/dev
mount -t proc proc /mnt/proc
mount -t sysfs sys /mnt/sys
ip link set lo up
chroot /mnt sh -e /test.sh && echo "guest passed"
sync
mount -o remount,ro /mnt
poweroff -f
EOF
    chmod +x "$guest/tree/init"
    local number=10
    for module in virtio_mmio virtio_blk crc16 crc32c_generic mbcache jbd2 ext4; do
        # A module that is missing here is part of the kernel.
        find "$guest/files" -name "$module.ko.xz" -exec xz -dc {} + >"$guest/tree/$number-$module.ko"
        number=$((number + 1))
    done
    find "$guest/tree" -name '*.ko' -empty -delete
    (cd "$guest/tree" && find . | cpio --quiet -o -H newc) >"$guest/partial"
    rm -rf "$guest"/{files,lists,*.deb,*.bin}
    mv "$guest/partial" "$guest/initramfs"
}

# Runs the script on standard input in the guest, whose root is $work/tree and stays in $work/disk.
run_guest() {
    fetch_guest
    install -D -t "$work/tree/usr/bin" "$built"/{stria,stria-conformance}
    install -D -t "$work/tree/lib" /usr/aarch64-linux-gnu/lib/*.so.*
    mkdir -p "$work/tree/tmp"
    { echo "export PATH=/usr/bin:/bin; grep -q 'KernelPageSize: *16 kB' /proc/self/smaps" && cat; } >"$work/tree/test.sh"
    rm -f "$work/disk"
    mkfs.ext4 -q -d "$work/tree" "$work/disk" 32G
    rm -rf "$work/tree"
    timeout 3600 qemu-system-aarch64 -nodefaults -no-reboot -display none -serial stdio -machine virt \
        -accel tcg,thread=multi -cpu neoverse-n1 -smp 2 -m 4G -kernel "$guest/kernel" -initrd "$guest/initramfs" \
        -append 'console=ttyAMA0 quiet panic=-1 mitigations=off' \
        -drive "file=$work/disk,if=virtio,format=raw,cache=unsafe" </dev/null | tee "$work/console"
    grep -q '^guest passed' "$work/console"
}

test_packages() {
    local docker=(docker --host "unix://$work/docker.sock") kind root
    unshare --net dockerd --host "${docker[2]}" --data-root "$work/docker" --exec-root "$work/run" \
        --pidfile "$work/pid" --iptables=false --bridge=none >"$work/docker.log" 2>&1 &
    for _ in $(seq 60); do "${docker[@]}" info >/dev/null 2>&1 || sleep 1; done
    for kind in binary deb image; do
        DOCKER_HOST=${docker[2]} tools/packaging/build.sh "$kind" --arch aarch64 --binary "$built/stria" | tee "$work/$kind"
    done
    [ "$(dpkg-deb --field "$(cat "$work/deb")" Architecture)" = arm64 ]
    dpkg-deb --extract "$(cat "$work/deb")" "$work/from-deb"
    qemu-aarch64 -L /usr/aarch64-linux-gnu "$work/from-deb/usr/bin/stria" --version
    local image
    image=$("${docker[@]}" images --quiet stria)
    [ "$("${docker[@]}" inspect --format '{{.Architecture}}' "$image")" = arm64 ]
    root=$work/from-image
    mkdir "$root"
    "${docker[@]}" export "$("${docker[@]}" create --platform linux/arm64 "$image")" | tar -C "$root" -x
    qemu-aarch64 -L "$root" "$root/usr/bin/stria" --version
    kill $!
    wait $!
}

# shellcheck disable=SC1091,SC2034
test_store() (
    mkdir -p "$work/shared/objects"
    . "$work/store.sh"
    trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
    cat >stria.toml <<EOF
drive = ["$PWD/d0", "$PWD/d1", "$PWD/d2", "$PWD/d3"]
listen = "127.0.0.1:19000"
admin_listen = "127.0.0.1:19001"
node_listen = "127.0.0.1:19002"
allow_shared_drives = true
pin = false
cores = 2
memory = "1G"
pg_count = 16

[[bucket]]
name = "public"
public = "read-write"
EOF
    for bytes in 1 5000 100000 1000003 3000001 4000000 5000011 9000001; do head -c "$bytes" /dev/urandom >"objects/$bytes"; done
    stria=$native
    start
    for name in objects/*; do eventually curl -fsS --noproxy '*' -T "$name" "$(url "x86/$name")"; done
    eventually counts fragments
    stop

    mkdir -p "$work/tree$work"
    cp -a --sparse=always "$work/store.sh" "$work/shared" "$work/tree$work"
    run_guest <<EOF
. $work/store.sh
stria=stria
start
check_objects x86
for name in objects/*; do
    { printf 'PUT /public/arm/%s HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %s\r\nConnection: close\r\n\r\n' \
        "\$name" "\${name#*/}" && cat "\$name"; } >request
    eventually sh -c "nc 127.0.0.1 19000 -e sh -c 'cat request; head -n 1 >response'; grep -q ' 200 ' response"
done
stop
mv d3 absent
start
check_objects x86
eventually counts decoded_bytes
stop
EOF

    rm -rf d?
    for drive in d0 d1 d2; do debugfs -R "rdump $PWD/$drive $PWD" "$work/disk" 2>/dev/null; done
    start
    check_objects arm
    eventually counts decoded_bytes
    stop
)

test_conformance() {
    run_guest <<<'stria-conformance --binary /usr/bin/stria'
}

apt-get install -y -qq --no-install-recommends binutils-aarch64-linux-gnu cpio docker.io e2fsprogs libc6-arm64-cross \
    libgcc-s1-arm64-cross qemu-system-arm qemu-user wget xz-utils >/dev/null
tools/packaging/build.sh cargo --arch aarch64 build --release --locked --package stria --package stria-conformance --bins
if [ $# = 1 ]; then set -- "$1" packages store conformance; fi
for kind in "${@:2}"; do
    "test_$kind"
    echo "ok: $kind"
done
