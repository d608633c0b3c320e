cp -a ../mariadb data
echo 'create user client;' >init.sql
mariadbd --defaults-file="$PWD/../mariadb.cnf" --datadir="$PWD/data" --tmpdir="$PWD" --init-file="$PWD/init.sql" \
    --socket=/run/mariadb.sock --bind-address=0.0.0.0 --port="$PORT" --report-host="$ADDRESS"
