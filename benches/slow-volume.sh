#!/bin/bash
# Runs a command with TMPDIR on a model of a cloud volume: ext4 on a block device without a write cache, whose every
# read and write takes about 1 ms. See README.md.
set -euo pipefail

if (($# == 0)); then
    echo "usage: $0 COMMAND [ARGUMENT...]" >&2
    exit 2
fi
for program in nbdfuse nbdkit losetup mkfs.ext4; do
    if ((EUID != 0)) || ! command -v $program >/dev/null; then
        echo "$0 needs root and $program" >&2
        exit 1
    fi
done

folder=$(mktemp -d)
clean_up() {
    umount --quiet --lazy "$folder/volume" || true
    if [[ -v device ]]; then
        # The setting would outlast this use of the device.
        echo 'write back' >"$write_cache" || true
        losetup --detach "$device"
    fi
    umount --quiet --lazy "$folder/fuse" || true
    rmdir "$folder"/{fuse,volume} "$folder"
}
mkdir "$folder"/{fuse,volume}
trap clean_up EXIT

nbdfuse "$folder/fuse/disk" --command nbdkit --single --filter=delay memory 4G rdelay=1ms wdelay=1ms &
until [[ -e $folder/fuse/disk ]]; do
    kill -0 $!
    sleep 0.1
done
device=$(losetup --find --show --direct-io=on "$folder/fuse/disk")
write_cache=/sys/block/${device#/dev/}/queue/write_cache
echo 'write through' >"$write_cache"
mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 "$device"
mount "$device" "$folder/volume"

TMPDIR=$folder/volume "$@"
