#!/bin/sh
# The guest's first process. The kernel sets MACHINE to the machine's directory, the only writable one on the host.
set -eu
export PATH=/usr/sbin:/usr/bin:/sbin:/bin TMPDIR=/dev/shm LANG=C.UTF-8 USER=root

mount -t proc proc /proc
mount -t sysfs sysfs /sys
mkdir /dev/shm
mount -t tmpfs tmpfs /dev/shm
ln -s /proc/self/fd /dev/fd
mount -t hostfs -o "$MACHINE" hostfs "$MACHINE"
ip link set lo up
hostname guest
insmod "/usr/lib/uml/modules/$(uname -r)/kernel/drivers/block/loop.ko"
echo 0 >/proc/sys/vm/dirty_writeback_centisecs # periodic writeback would hide a missing fsync

# This shell reaps orphaned processes, unless the command replaces it with another init.
# shellcheck disable=SC1091
. "$MACHINE/command" >"$MACHINE/output" 2>&1
