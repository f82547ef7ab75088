#!/bin/sh
# Turns the guest into a server that runs raftd under systemd, as in contrib/systemd/README.md. It replaces init.sh as
# the first process. Only /var/lib is on the disk; every boot rebuilds the rest of the root directory.
set -eu
name=$1 address=$2 clock_offset_s=$3 mount_options=$4 checkout=$5 venv=$6 python_home=$7

hostname "$name"
ip address add "$address/24" dev eth0
ip link set eth0 up
date -s "@$(($(date +%s) + clock_offset_s))"

# A new root directory, because the user raft may not be allowed to traverse the host's.
mount -t tmpfs -o mode=755 tmpfs /mnt
cd /mnt
mkdir -p dev etc/systemd/system/raftd.service.d opt proc run sys var/lib
mkdir -m 1777 tmp
for directory in /usr "$checkout" "$venv" "$python_home" "$MACHINE"; do
    mkdir -p ".$directory"
    mount --bind "$directory" ".$directory"
done
ln -s usr/bin usr/lib usr/lib64 usr/sbin .
ln -s "$venv" opt/raft
mount -t ext4 -o "$mount_options" "$MACHINE/disk0.img" var/lib

cp -a /etc/alternatives /etc/hosts /etc/ld.so.cache etc
printf '%s\n' root:x:0:0::/:/bin/sh raft:x:999:999::/var/lib/raft:/bin/sh >etc/passwd
printf '%s\n' root:x:0: raft:x:999: >etc/group
for target in sysinit basic network-online; do
    cp "/usr/lib/systemd/system/$target.target" etc/systemd/system
done
cp "$checkout/contrib/systemd/raftd.service" etc/systemd/system
cp "$MACHINE/override.conf" etc/systemd/system/raftd.service.d
if [ ! -d var/lib/raft ]; then
    install -d -o 999 -m 700 var/lib/raft
    install -o 999 -m 600 "$MACHINE/node.join" var/lib/raft
    sync
fi

mount --no-mtab --move . /
# The unit path hides the host's services.
SYSTEMD_UNIT_PATH=/etc/systemd/system exec chroot . /usr/lib/systemd/systemd --unit=raftd.service
