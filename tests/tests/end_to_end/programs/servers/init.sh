# The init process of a server's namespaces. It starts the script $1, and exits when its input is closed.
mount -t tmpfs -o mode=755 tmpfs /run
# The test's files may be below /run, or below a directory that only root can enter.
mkdir /run/files
mount --no-canonicalize --bind .. /run/files
cd "/run/files/${PWD##*/}"
chmod 755 . ..
sh -ec "$1" &
read -r _
