# Forwards the query for N.test to port N of the destination. With --query-port, one socket sends them all.
for port in $(seq "$PORT" "$LAST_PORT"); do
    echo "server=/$port.test/$ADDRESS#$port"
done >forwarder.conf
dnsmasq --conf-file=forwarder.conf --no-resolv --no-hosts --pid-file --port="$FORWARDER_PORT" \
    --query-port=5400 --txt-record="server.test,laddr=127.0.0.1:$FORWARDER_PORT"
