# shellcheck shell=bash disable=SC2034,SC2154 # The parts of run-benchmarks.sh share variables.
#
# MinIO as a kind of server; see servers.sh.

minio_start_host() {
    local host path paths=() origin=''
    local environment=("MINIO_ROOT_USER=$access_key" "MINIO_ROOT_PASSWORD=$secret_key" MINIO_BROWSER=off MINIO_UPDATE=off)
    for host in $(seq "$hosts"); do
        ((hosts == 1)) || origin=$scheme://$(s3_address "$host")
        while read -r path; do paths+=("$origin$path"); done < <(drives_of_host "$host")
    done
    # MINIO_CI_CD permits drives on the root file system.
    ((parity == 0)) || environment+=(MINIO_CI_CD=1 "MINIO_STORAGE_CLASS_STANDARD=EC:$parity")
    env "${environment[@]}" taskset -c "$server_cpus" "$place" server --quiet \
        --address "$(s3_address "$1")" --certs-dir "$certs" "${paths[@]}" &
}

# Succeeds if every host sees $1 usable drives, and the parity of the layout.
minio_has_drives() {
    local host empty_hash
    empty_hash=$(sha256sum </dev/null)
    for host in $(seq "$hosts"); do
        curl -fsS --noproxy '*' --max-time 10 --cacert "$certs/public.crt" --aws-sigv4 aws:amz:us-east-1:s3 \
            --user "$access_key:$secret_key" -H "x-amz-content-sha256: ${empty_hash%% *}" \
            "$scheme://$(s3_address "$host")/minio/admin/v3/storageinfo" |
            jq -e ".Backend.StandardSCParity == $parity
                and ([.Disks[] | select(.state == \"ok\" and (.healing | not))] | length) == $1" || return
    done
}

minio_is_healthy() { minio_has_drives "$drives"; }

minio_is_degraded() { minio_has_drives $((drives - 1)); }

minio_fragment_bytes() {
    find "${1:-$work/data}" -ignore_readdir_race -name .minio.sys -prune -o -name 'part.*' -printf '%s\n' | jq -s 'add // 0'
}

# MinIO finds an empty drive by itself.
minio_replace_drive() { true; }
