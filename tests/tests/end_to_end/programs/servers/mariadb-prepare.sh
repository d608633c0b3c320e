# Without InnoDB, the data directory is small and the server starts quickly.
cat >mariadb.cnf <<END
[mysqld]
user = root
skip-innodb
default-storage-engine = Aria
skip-name-resolve
connect-timeout = 60
END
# With --rpm, it does not change the owner of the machine's PAM plugin.
TMPDIR=$PWD mariadb-install-db --defaults-file="$PWD/mariadb.cnf" --datadir="$PWD/mariadb" \
    --skip-name-resolve --skip-test-db --rpm
