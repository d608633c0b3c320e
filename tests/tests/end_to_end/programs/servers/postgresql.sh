cp -a ../cluster .
setpriv --reuid=postgres ../postgresql/postgres -D cluster -h 0.0.0.0 -p "$PORT" -k '' \
    -c fsync=off -c shared_buffers=16MB -c dynamic_shared_memory_type=sysv
